//! The description of the topology that the cluster keeps, and the check of a changed topology against it.
//!
//! Invariant: a check changes nothing. It refuses a topology that would give wrong results with the state in the
//! cluster, and an earlier version unless that rollback was asked for.

use std::collections::{BTreeMap, BTreeSet};

use kauri_client::{Client, CommittedOffset, ErrorKind, Str};
use serde::{Deserialize, Serialize};

use super::{
    ROLL_BACK_VARIABLE,
    history::{Entry, History},
    layout::{RESET, has_records},
};
use crate::{
    Error, Result,
    operator::join::JoinFormat,
    task::{Commits, OffsetMetadata, Partitioners},
    topology::{Graph, Input, SORT_LABEL, Sides, StoreKind, StoreSpec, topology_topic},
};

/// All of a topology that gives its topics and offsets their meaning.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Description {
    /// See [`Topology::describe`](crate::Topology::describe). The fields of the stores follow.
    operators: String,
    pub(super) inputs: BTreeSet<String>,
    /// The format of each changelog and of each repartition topic.
    pub(super) changelogs: BTreeMap<String, String>,
    repartitions: BTreeMap<String, String>,
    pub(super) loaded_first: BTreeSet<String>,
    /// By changelog: how many milliseconds after their time its windows close and its timers fire.
    delays: BTreeMap<String, i64>,
    /// By changelog: the inputs whose records a table has.
    sources: BTreeMap<String, BTreeSet<String>>,
    /// By changelog: see [`StoreSpec::placed_by`].
    #[serde(default)]
    placed_by: BTreeMap<String, BTreeSet<String>>,
    /// By repartition topic: the operators before it and after it.
    #[serde(default)]
    sides: BTreeMap<String, Sides>,
}

/// The cluster as a check has found it.
pub(super) struct Checked {
    pub(super) history: History,
    /// Those of the inputs that exist.
    pub(super) ids: BTreeMap<String, String>,
}

impl Description {
    pub(super) fn of(graph: &Graph) -> Self {
        let timers =
            graph.subtopologies.iter().flat_map(|it| &it.timers).map(|it| (&graph.stores[it.store.0], it.delay));
        let timers = timers.filter(|(store, _)| store.kind != StoreKind::Side);
        let tables = graph.stores.iter().filter(|store| store.kind == StoreKind::Table);
        Self {
            operators: graph.text.clone() + &fields(graph),
            sides: graph.repartitions.iter().map(|(topic, it)| (topic.to_string(), it.sides.clone())).collect(),
            placed_by: graph
                .stores
                .iter()
                .map(|it| (it.changelog.to_string(), it.placed_by.iter().map(Str::to_string).collect()))
                .collect(),
            inputs: graph.inputs().map(|(input, _)| input.topic.to_string()).collect(),
            delays: timers.map(|(store, delay)| (store.changelog.to_string(), delay)).collect(),
            sources: tables
                .map(|it| (it.changelog.to_string(), it.sources.iter().map(Str::to_string).collect()))
                .collect(),
            changelogs: graph.stores.iter().map(|store| (store.changelog.to_string(), store.format.clone())).collect(),
            repartitions: graph.repartitions.iter().map(|(topic, it)| (topic.to_string(), it.format.clone())).collect(),
            loaded_first: graph.sources().filter(|it| it.is_loaded_first).map(|it| it.topic.to_string()).collect(),
        }
    }

    /// Why the records that wait in a repartition topic do not fit the next version.
    fn repartition_change(&self, new: &Self, topic: &str) -> Option<&'static str> {
        if self.repartitions.get(topic) != new.repartitions.get(topic) {
            return Some("is removed or has other codecs");
        }
        let old = self.sides.get(topic)?;
        let new = new.sides.get(topic)?;
        let count = |side: &[String], label: &String| side.iter().filter(|it| *it == label).count();
        let has_more = |one: &[String], other: &[String]| one.iter().any(|it| count(one, it) > count(other, it));
        // The label may change on the way, as from `map` to `map_values`.
        let has_moved_later = has_more(&old.before, &new.before) && has_more(&new.after, &old.after);
        let has_moved_earlier = has_more(&old.after, &new.after) && has_more(&new.before, &old.before);
        (has_moved_later || has_moved_earlier).then_some("loses an operator on one side and gains one on the other")
    }

    /// The [`StoreSpec::join_wait`] that a store of the next version had in this one. `None` if the join is new.
    fn join_wait(&self, graph: &Graph, store: &StoreSpec) -> Option<i64> {
        let new = Self::of(graph);
        let wait = store.join_wait?;
        let old_grace = JoinFormat::parse(self.changelogs.get(&*store.changelog)?)?.grace;
        let growth = |changelog: &str| Some(new.delays.get(changelog)? - self.delays.get(changelog).unwrap_or(&0));
        if let Some(added) = growth(&store.changelog) {
            return Some(wait - added);
        }
        // An inner join has no timer, so only those before it show its delay. If the largest growth is too much, a
        // record is reported as late. With too little, it would miss its matches in silence.
        let added = store.earlier_stores.iter().filter_map(|name| growth(&graph.changelog(name))).fold(0, i64::max);
        let delay = wait - JoinFormat::parse(&store.format)?.grace;
        Some(old_grace + (delay - added).max(0))
    }

    pub(super) fn internal_topics(&self) -> impl Iterator<Item = &String> {
        self.changelogs.keys().chain(self.repartitions.keys())
    }
}

/// The [`Entry::first_waits`] of a topology that follows `old`. A store that was removed begins anew.
pub(super) fn first_waits(graph: &Graph, old: &Entry) -> BTreeMap<String, i64> {
    let mut waits = BTreeMap::new();
    for store in &graph.stores {
        let Some(wait) = store.join_wait else { continue };
        let recorded = old.first_waits.get(&*store.changelog).copied();
        // Release 0.1.0 has recorded none.
        let first = recorded.or_else(|| old.description.join_wait(graph, store));
        waits.insert(store.changelog.to_string(), first.unwrap_or(wait));
    }
    waits
}

/// Refuses internal topics that another application has: `shop` and `shop-eu` can both name `shop-eu-n-changelog`.
pub(super) async fn check_names(kauri: &Client, graph: &Graph, topics: impl Iterator<Item = &Str>) -> Result<()> {
    let topics = Vec::from_iter(topics);
    // An application's name can end at each hyphen but the last, which precedes the topic's suffix.
    let names = topics.iter().flat_map(|topic| topic.match_indices('-').rev().skip(1).map(|(at, _)| &topic[..at]));
    for app in BTreeSet::from_iter(names.filter(|app| *app != graph.app)) {
        let other = match History::read(kauri, &topology_topic(app)).await {
            Err(Error::Client(error)) if error.kind() == ErrorKind::AccessDenied => continue,
            other => other?.newest.description,
        };
        if let Some(topic) = other.internal_topics().find(|it| topics.iter().any(|own| own.as_str() == *it)) {
            return Err(Error::Topics(format!(
                "the topic {topic} belongs to the application {app}; give the store or the repartition another name"
            )));
        }
    }
    Ok(())
}

/// Fails unless the topology may follow the newest version. See [`App::roll_back_from`](crate::App::roll_back_from).
pub(super) async fn check(kauri: &Client, graph: &Graph, roll_back_from: Option<u64>) -> Result<Checked> {
    // Read first, so that these are no commits of a version that is added meanwhile.
    let commits = group_commits(kauri, &graph.app).await?;
    OffsetMetadata::check(commits.values())?;
    let has_run = commits.values().any(|committed| OffsetMetadata::of(Some(committed)).is_from_task());
    if has_run {
        // A broker whose metadata lags may not know the topic.
        kauri.admin().wait_for_topics(&[graph.topology_topic()].into(), false).await?;
    }
    let history = History::read(kauri, &graph.topology_topic()).await?;
    let old = &history.newest;
    let new = Description::of(graph);
    // Before all other problems, whose advice would harm the newer version.
    if let Some(version) = history.superseded(&new).filter(|_| roll_back_from != Some(old.version)) {
        return Err(superseded(version, old.version));
    }
    let ids = input_ids(kauri, old, &new).await?;
    let is_new = |topic: &&Str| !old.description.internal_topics().any(|old| old == topic.as_str());
    check_names(kauri, graph, graph.internal_topics().filter(is_new)).await?;
    let mut problems = Vec::new();
    for (topic, _) in ids.iter().filter(|(topic, id)| old.ids.get(*topic).is_some_and(|old| old != *id)) {
        // After a restore from a backup, all topics have new ids and their offsets.
        if !commits.keys().any(|(committed, _)| committed.as_str() == topic) {
            problems.extend(recreation_problem(graph, topic, &old.description, &new));
        }
    }
    if old.version == 0 && has_run {
        problems.push(format!(
            "the application has offsets, but the topic {} does not describe it: that was deleted, or an earlier \
             kauri-streams has run it. Give the application a new name",
            graph.topology_topic()
        ));
    } else if old.description != new {
        problems.extend(change_problems(kauri, graph, old, &new, &commits).await?);
    }
    if problems.is_empty() {
        return Ok(Checked { history, ids });
    }
    Err(Error::Upgrade(format!("the topology cannot take over the state: {}; {RESET}", problems.join("\nand: "))))
}

/// The topic ids of the inputs that exist.
async fn input_ids(kauri: &Client, old: &Entry, new: &Description) -> Result<BTreeMap<String, String>> {
    let names = Vec::from_iter(new.inputs.iter().map(String::as_str));
    let mut ids = BTreeMap::new();
    for (name, topic) in kauri.admin().describe_topics(names).await? {
        if let Ok(topic) = topic {
            ids.insert(name.to_string(), topic.id.to_string());
        } else if let Some(id) = old.ids.get(&*name) {
            // A broker whose metadata lags may not know a topic.
            ids.insert(name.to_string(), id.clone());
        }
    }
    Ok(ids)
}

/// A line for each store whose values have named fields.
fn fields(graph: &Graph) -> String {
    let named = graph.stores.iter().filter(|store| !store.fields.is_empty());
    named.map(|store| format!("fields of {}: {}\n", store.name, store.fields.join(" "))).collect()
}

/// The error of an instance whose version is no longer the newest.
pub(super) fn superseded(version: u64, newest: u64) -> Error {
    Error::Upgrade(format!(
        "this topology last ran as version {version}, and a newer version, {newest}, has taken over the state since. If \
         this start is meant to replace that, repeat it with {ROLL_BACK_VARIABLE}={newest} in the environment, or with \
         App::roll_back_from({newest})"
    ))
}

/// Why the stores and repartitions of `old` do not fit a changed topology.
async fn change_problems(
    kauri: &Client,
    graph: &Graph,
    old: &Entry,
    new: &Description,
    commits: &Commits,
) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for store in &graph.stores {
        let is_retired = old.retired.contains(&*store.changelog) && has_records(kauri, &store.changelog, |_| 0).await?;
        problems.extend(match old.description.changelogs.get(&*store.changelog) {
            Some(_) => kept_store_problem(graph, store, &old.description, new, commits),
            None if is_retired => Some(retired_store_problem(store)),
            None => new_store_problem(graph, store, &old.description, commits),
        });
    }
    for (topic, _) in old.description.changelogs.iter().filter(|(_, format)| format.starts_with(SORT_LABEL)) {
        if !new.changelogs.contains_key(topic) && has_records(kauri, topic, |_| 0).await? {
            problems.push(format!(
                "a {SORT_LABEL} is removed, but records may wait in {topic}. Pause the producers, let the earlier \
                 version send them with App::idle_after, stop it, and run `kauri topic delete {topic}`"
            ));
        }
    }
    for topic in old.description.repartitions.keys() {
        let Some(change) = old.description.repartition_change(new, topic) else { continue };
        let committed = |partition| commits.get(&(topic.into(), partition)).map_or(0, |it| it.offset);
        if has_members(kauri, &graph.app).await? {
            problems.push(format!(
                "the repartition topic {topic} {change}, but the earlier version still \
                 writes it. Stop all its instances when their lag is 0, and wait for the session timeout after a crash"
            ));
        } else if has_records(kauri, topic, committed).await? {
            problems.push(format!(
                "the repartition topic {topic} {change}, but has records that are not \
                 processed. Pause the producers, and run the earlier version until its lag is 0. To go on without \
                 those records, run `kauri topic delete {topic}`"
            ));
        }
    }
    Ok(problems)
}

fn rewind(graph: &Graph, topic: &str) -> String {
    format!("`kauri group reset-offsets {} --topic {topic} --to earliest --yes`", graph.app)
}

/// An input has another id than before, and no offsets.
fn recreation_problem(graph: &Graph, topic: &str, old: &Description, new: &Description) -> Option<String> {
    let accept = rewind(graph, topic);
    if let Some(format) = new.repartitions.get(topic) {
        return (old.repartitions.get(topic) == Some(format)).then(|| {
            format!(
                "the repartition topic {topic} was deleted, with any records that waited in it. To go on without \
                 them, run {accept}"
            )
        });
    }
    let fed =
        graph.stores.iter().filter(|it| it.sources.contains(topic) && old.changelogs.contains_key(&*it.changelog));
    let stores = Vec::from_iter(fed.map(|store| store.name)).join(" and ");
    (!stores.is_empty()).then(|| {
        format!(
            "the topic {topic} was created again, and {stores} has state from the deleted one, whose unread records \
             are lost. Give {stores} a new name, or to keep that state, run {accept}"
        )
    })
}

/// Why a store that both versions have cannot keep its state.
fn kept_store_problem(
    graph: &Graph,
    store: &StoreSpec,
    old: &Description,
    new: &Description,
    commits: &Commits,
) -> Option<String> {
    let name = store.name;
    let kept = KeptStore { graph, store, old, new, commits };
    if let Some(change) = kept.meaning_change().or_else(|| kept.partitioner_change()) {
        return Some(format!(
            "the store {name} {change}. Undo that, or give the store a new name, with which it starts empty"
        ));
    }
    let topic = kept.replacing_topics().find(|topic| !kept.has_checked_keys(topic))?;
    Some(format!(
        "the store {name} now reads {topic}, whose partitioner may put a key into another task than its state. \
         Repartition {topic} before the store, or give the store a new name, with which it starts empty"
    ))
}

/// A store that both versions have. `graph` and `store` belong to the new one.
struct KeptStore<'a> {
    graph: &'a Graph,
    store: &'a StoreSpec,
    old: &'a Description,
    new: &'a Description,
    commits: &'a Commits,
}

impl KeptStore<'_> {
    /// Why the stored entries would mean something else.
    fn meaning_change(&self) -> Option<String> {
        let Self { store, old, new, .. } = self;
        let changelog = store.changelog.as_str();
        let before = &old.changelogs[changelog];
        let format = &store.format;
        // Each interval appends to the format.
        let has_new_interval = store.kind == StoreKind::Timers && format.starts_with(before);
        let joins = JoinFormat::parse(before).zip(JoinFormat::parse(format));
        let has_longer_grace = joins.is_some_and(|(before, now)| before.may_become(&now));
        if before != format && !has_new_interval && !has_longer_grace {
            return Some(format!("was the {before}, and is now the {format}"));
        }
        if let Some(before) = old.delays.get(changelog)
            && let Some(delay) = new.delays.get(changelog)
            && delay < before
        {
            return Some(format!(
                "waited {before} ms for its grace and earlier operators, and with {delay} ms its open results would \
                 be late"
            ));
        }
        let topic = old.sources.get(changelog)?.difference(new.sources.get(changelog)?).next()?;
        Some(format!("has rows of {topic}, which no longer reaches it"))
    }

    /// Why keys that another partitioner than Java's has placed would now reach other tasks.
    fn partitioner_change(&self) -> Option<String> {
        let is_source = |topic: &Str| self.store.sources.contains(topic);
        let change = if self.has_new_repartition() && self.had_other_partitioner(is_source) {
            "is now behind a repartition".to_owned()
        } else if self.had_other_partitioner(|topic| is_source(topic) && self.is_joined(topic)) {
            "is now joined without Topic::own_partitioner".to_owned()
        } else if self.had_other_partitioner(|topic| self.was_placed_by().contains(topic.as_str())) {
            format!("now reads {}", self.replacing_topics().next()?)
        } else {
            return None;
        };
        Some(format!("has its keys where another partitioner has put them, and {change}"))
    }

    /// Whether a task has found keys of a selected topic where Java's partitioner does not put them.
    fn had_other_partitioner(&self, is_selected: impl Fn(&Str) -> bool) -> bool {
        let mut selected = self.commits.iter().filter(|((topic, _), _)| is_selected(topic));
        selected.any(|(_, committed)| !Partitioners::may_be_java(OffsetMetadata::of(Some(committed))))
    }

    /// The topics whose partitions have decided the task of each stored key.
    fn was_placed_by(&self) -> &BTreeSet<String> {
        let changelog = self.store.changelog.as_str();
        // Older descriptions lack the field, and count as unchanged.
        self.old.placed_by.get(changelog).unwrap_or(&self.new.placed_by[changelog])
    }

    /// The topics that decide the task of each key now, if none of the earlier ones is among them.
    fn replacing_topics(&self) -> impl Iterator<Item = &String> {
        let topics = &self.new.placed_by[self.store.changelog.as_str()];
        let are_all_new = topics.is_disjoint(self.was_placed_by());
        topics.iter().filter(move |_| are_all_new)
    }

    /// A task places the keys of a repartition. It checks those of a joined topic, and of one whose repartition was
    /// removed.
    fn has_checked_keys(&self, topic: &str) -> bool {
        let was_behind_repartitions = self.was_placed_by().iter().all(|it| self.old.repartitions.contains_key(it));
        let was_repartitioned = self.old.inputs.contains(topic) && was_behind_repartitions;
        self.new.repartitions.contains_key(topic) || self.is_joined(topic) || was_repartitioned
    }

    fn has_new_repartition(&self) -> bool {
        self.inputs().any(|it| self.new.repartitions.contains_key(&*it.topic) && !self.old.inputs.contains(&*it.topic))
    }

    fn is_joined(&self, topic: &str) -> bool {
        self.inputs().any(|it| it.topic.as_str() == topic && it.partitioners == Some(Partitioners::JAVA))
    }

    fn inputs(&self) -> impl Iterator<Item = &Input> {
        self.graph.subtopologies[self.store.subtopology].inputs.iter()
    }
}

/// A store comes back, and its changelog still has the records of an earlier version.
fn retired_store_problem(StoreSpec { name, changelog, .. }: &StoreSpec) -> String {
    format!(
        "the store {name} was removed for a while, so its state is outdated. To start it empty, run `kauri topic \
         delete {changelog}`"
    )
}

/// Why a store that only the new version has cannot start empty.
fn new_store_problem(graph: &Graph, store: &StoreSpec, old: &Description, commits: &Commits) -> Option<String> {
    let name = store.name;
    // Only a table, and what is computed from one, needs all earlier input.
    if store.kind != StoreKind::Table && !store.kind.follows_table() {
        return None;
    }
    let commits = Vec::from_iter(commits.iter().filter(|((topic, _), _)| store.sources.contains(topic)));
    let is_read = |it: &CommittedOffset| it.offset > 0 && OffsetMetadata::of(Some(it)).is_from_task();
    let read = BTreeSet::from_iter(commits.iter().filter(|(_, it)| is_read(it)).map(|((topic, _), _)| topic));
    // These topics must be rewound, or a tool has done that.
    let is_read_again = |it: &CommittedOffset| it.offset > 0 || !OffsetMetadata::of(Some(it)).is_from_task();
    let again = BTreeSet::from_iter(commits.iter().filter(|(_, it)| is_read_again(it)).map(|((topic, _), _)| topic));
    let kept =
        graph.stores.iter().filter(|it| old.changelogs.contains_key(&*it.changelog) && it.kind != StoreKind::Side);
    let is_in_the_way = |it: &&StoreSpec| {
        let feeds_new_store = store.earlier_stores.contains(it.name) && !commits.is_empty();
        let would_count_twice = it.kind.counts_repeats() && it.sources.iter().any(|topic| again.contains(topic));
        feeds_new_store || would_count_twice
    };
    let others = Vec::from_iter(kept.filter(is_in_the_way).map(|it| it.name)).join(" and ");
    let rewinds =
        |topics: &mut dyn Iterator<Item = &Str>| Vec::from_iter(topics.map(|it| rewind(graph, it))).join(" and ");
    let repeats = "That repeats all output of that input";
    if !others.is_empty() {
        return Some(format!(
            "the store {name} is new, and would lack the entries of input that {others} has already. Give {others} a \
             new name too, stop the application, and read the input again with {}. {repeats}",
            rewinds(&mut store.sources.iter())
        ));
    }
    (!read.is_empty()).then(|| {
        format!(
            "the table {name} is new, but its input has been read already, so it would lack entries. Stop the \
             application, and read the input again with {}. {repeats}",
            rewinds(&mut read.into_iter())
        )
    })
}

/// Empty if the group is missing.
pub(super) async fn group_commits(kauri: &Client, group: &str) -> Result<Commits> {
    match kauri.admin().group_commits(group).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Commits::new()),
        commits => Ok(commits?),
    }
}

pub(super) async fn has_members(kauri: &Client, group: &str) -> Result<bool> {
    match kauri.admin().describe_group(group).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        group => Ok(!group?.members.is_empty()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SECOND, Store, Stream, Topic, Topology, Within};

    type Numbers = Stream<u64, u64>;

    fn counting(topic: &'static str, operators: fn(Numbers) -> Numbers) -> Graph {
        let topic = Topic::<u64, u64>::new(topic);
        let store = Store::<u64, u64>::new("counts");
        Topology::build("app", |t| drop(operators(t.stream(topic)).count(store))).unwrap()
    }

    fn moved(numbers: Numbers) -> Numbers {
        numbers.repartition::<u64, u64>("moved")
    }

    #[test]
    fn an_operator_that_moves_across_a_repartition_is_noticed() {
        let before = Description::of(&counting("a", |it| moved(it.map_values(|it| it + 1))));
        let after = Description::of(&counting("a", |it| moved(it).map_values(|it| it + 1)));
        let without = Description::of(&counting("a", moved));
        let is_noticed = |old: &Description, new| old.repartition_change(new, "app-moved-repartition").is_some();
        assert!(is_noticed(&before, &after) && is_noticed(&after, &before));
        assert!(!is_noticed(&without, &after) && !is_noticed(&before, &without));
    }

    #[test]
    fn joins_keep_their_first_waits_whether_those_are_recorded_or_not() {
        let chain = |within: Within| {
            let stores = |left, right| (Store::<u64, u64>::new(left), Store::<u64, u64>::new(right));
            let topology = |t: &Topology| {
                let input = |name| t.stream(Topic::<u64, u64>::new(name));
                let first = input("w").left_join_within(input("x"), within, stores("a", "b"), |left, _| *left);
                let second = first.left_join_within(input("y"), within, stores("c", "d"), |left, _| *left);
                drop(second.join_within(input("z"), within, stores("e", "f"), |left, _| *left));
            };
            Topology::build("app", topology).unwrap()
        };
        let old = chain(Within::of(SECOND).grace(SECOND));
        let new = chain(Within::of(SECOND).grace(60 * SECOND));
        let waits = first_waits(&old, &Entry::default());
        assert_eq!(Vec::from_iter(waits.values().copied()), [1_000, 3_001, 5_002]);

        let unrecorded = Entry { description: Description::of(&old), ..Entry::default() };
        assert_eq!(first_waits(&old, &unrecorded), waits);
        assert_eq!(first_waits(&new, &unrecorded), waits);
        let upgraded = Entry { description: Description::of(&new), first_waits: waits.clone(), ..Entry::default() };
        assert_eq!(first_waits(&new, &upgraded), waits);
    }

    #[test]
    fn the_sides_of_a_repartition_are_stored_as_an_array() {
        let json = r#"[["map"],["count"]]"#;
        let sides: Sides = serde_json::from_str(json).unwrap();
        assert_eq!(sides.before, ["map"]);
        assert_eq!(serde_json::to_string(&sides).unwrap(), json);
    }

    #[test]
    fn a_store_takes_another_topic_only_if_its_keys_stay_in_their_tasks() {
        let problem = |old: &Graph, words, new: Graph| {
            let commits = Commits::from([(("a".into(), 0), CommittedOffset::new(1, words))]);
            kept_store_problem(&new, &new.stores[0], &Description::of(old), &Description::of(&new), &commits)
        };
        let old = counting("a", |it| it);
        let java = "partitioners=1";
        let other = "partitioners=2";
        assert!(problem(&old, java, counting("b", |it| it)).unwrap().contains("Repartition b before the store"));
        assert!(problem(&old, other, counting("b", moved)).unwrap().contains("another partitioner"));
        assert_eq!(problem(&old, java, counting("b", moved)), None);
        assert_eq!(problem(&old, other, counting("a", |it| it.filter(|_, _| true))), None);
        assert_eq!(problem(&counting("a", moved), "", old), None);
    }
}
