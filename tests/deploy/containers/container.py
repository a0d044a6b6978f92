"""Does what a container engine does with the files of deploy/: computes a container's variables and command, and runs it.

container.py image [NAME=VALUE...] [-- ARGUMENT...]
container.py compose FILE SERVICE       FILE is the output of `docker-compose config`
container.py pod FILE INDEX             FILE is the output of `helm template`; INDEX is that of a node, or `registry`
container.py ports FILE SERVICE         prints each port that Compose publishes, and its target

The caller provides the namespaces, in which /var/lib/kauri is the container's volume, and `kauri` in the PATH.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import yaml

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"


def image(variables, arguments):
    text = (DEPLOY / "Containerfile").read_text()
    assert not re.search("^ENV", text, re.M), "this script does not read ENV"
    entrypoint, default = (json.loads(re.search(f"^{word} (.*)", text, re.M)[1]) for word in ("ENTRYPOINT", "CMD"))
    return variables, [str(DEPLOY / entrypoint[0]), *entrypoint[1:], *(arguments or default)]


def pod(file, index):
    wanted = "Deployment" if index == "registry" else "StatefulSet"
    [owner] = [it for it in yaml.safe_load_all(Path(file).read_text()) if it and it["kind"] == wanted]
    spec = owner["spec"]["template"]["spec"]
    for first in spec.get("initContainers", []):
        variables, command = of_pod(owner, first, index)
        subprocess.run(command, env={"PATH": os.environ["PATH"], **variables}, check=True)
    [container] = spec["containers"]
    assert index != "registry" or all(it["name"] != "key" for it in container.get("volumeMounts", [])), "the registry has the cluster key"
    return of_pod(owner, container, index)


def of_pod(owner, container, index):
    fields = {"metadata.name": f"{owner['metadata']['name']}-{index}", "metadata.labels['apps.kubernetes.io/pod-index']": index}
    variables = {}

    def expand(text):
        """Kubernetes replaces $(NAME) by an earlier variable, and $$ by $."""
        return re.sub(r"\$\$|\$\((\w+)\)", lambda it: variables.get(it[1], it[0]) if it[1] else "$", text)

    for it in container["env"]:
        variables[it["name"]] = expand(it["value"]) if "value" in it else fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
    # Kubernetes sets these for Services with the names kauri and kauri-registry.
    links = {"KAURI_PORT": "tcp://10.96.0.7:9092", "KAURI_SERVICE_HOST": "10.96.0.7", "KAURI_REGISTRY_PORT": "tcp://10.96.0.8:8081"}
    # The mount points do not exist here.
    variables = {name: value.replace("/etc/kauri/", "/var/lib/kauri/") for name, value in variables.items()}
    return links | variables, [expand(word).replace("/run/registry", "/var/lib") for word in container["command"]]


def service(file, name):
    return yaml.safe_load(Path(file).read_text())["services"][name]


kind, *rest = sys.argv[1:]
if kind == "ports":
    for port in service(*rest)["ports"]:
        # Compose 1 prints ports as text.
        print(*((port["published"], port["target"]) if isinstance(port, dict) else re.findall(r"(\d+):(\d+)/", port)[0]))
    sys.exit()
if kind == "image":
    split = rest.index("--") if "--" in rest else len(rest)
    variables, command = image(dict(it.split("=", 1) for it in rest[:split]), rest[split + 1 :])
elif kind == "compose":
    variables, command = image(service(*rest)["environment"], service(*rest).get("command"))
else:
    variables, command = pod(*rest)
os.execvpe(command[0], command, {"PATH": os.environ["PATH"], **variables})
