"""facts.py kauri|kafka [WORD]: checks the responses to raw requests of consumer groups and share groups.

The cluster is in KAURI_BOOTSTRAP. Every check holds on Apache Kafka 4.4 too, except where it names another value for
Kauri: those are the differences that docs/reference/compatibility.md lists. WORD selects stories by their names.
"""

import concurrent.futures
import sys
import traceback

import consumer_facts
import share_facts
from story import Story

system, word = sys.argv[1], "".join(sys.argv[2:])


def tell(function):
    story = Story(function.__name__, system == "kauri")
    try:
        function(story)
    except Exception:
        story.failures.append(traceback.format_exc(limit=-3))
    return story


functions = [it for it in consumer_facts.STORIES + share_facts.STORIES if word in f"{it.__module__}.{it.__name__}"]
with concurrent.futures.ThreadPoolExecutor(len(functions)) as pool:
    stories = list(pool.map(tell, functions))
for story in stories:
    for failure in story.failures:
        print(f"FAILED in {story.title}: {failure}")
checks, differences = sum(it.checks for it in stories), sum(it.differences for it in stories)
failures = sum(len(it.failures) for it in stories)
print(f"{'FAILED' if failures else 'ok'}: {checks} facts on {system}, {differences} differ by decision, {failures} failed")
sys.exit(failures > 0)
