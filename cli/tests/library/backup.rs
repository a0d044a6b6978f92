//! Backs up and restores test clusters, through the library behind `kauri backup` and `kauri restore`.

use std::{cell::RefCell, collections::BTreeMap, future::pending, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::LocalBoxFuture};
use kauri::testing::Cluster;
use kauri_client::{
    Client, NewTopic,
    admin::{QuotaName, QuotaTarget},
    connect,
};
use kauri_mirror::{
    Destination, Source, SourceOptions,
    backup::{CreateOptions, Event, Repository, RestoreOptions, Store, StoreError},
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Memory(RefCell<Files>);

type Files = BTreeMap<String, Bytes>;

impl Memory {
    fn request<'a, T: 'a>(&self, work: impl FnOnce(&mut Files) -> T) -> LocalBoxFuture<'a, Result<T, StoreError>> {
        std::future::ready(Ok(work(&mut self.0.borrow_mut()))).boxed_local()
    }

    /// Returns the warnings.
    async fn back_up(&self, client: &Client, id: u64) -> Vec<String> {
        let (source, warnings) = (Source::new(client, SourceOptions::default()), RefCell::new(Vec::new()));
        let on_event = |event: Event<'_>| {
            if let Event::Warning(warning) = event {
                warnings.borrow_mut().push(warning.to_owned());
            }
        };
        let repository = Repository::new(self, source.admin(), TIMEOUT);
        repository.create(&source, id, &CreateOptions::default(), Box::pin(pending()), &on_event).await.unwrap();
        warnings.take()
    }
}

impl Store for Memory {
    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        self.request(|files| drop(files.insert(name.to_owned(), bytes)))
    }

    fn get<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<Option<Bytes>, StoreError>> {
        self.request(|files| files.get(name).cloned())
    }

    fn list<'a>(&'a self, directory: &'a str) -> LocalBoxFuture<'a, Result<Vec<String>, StoreError>> {
        self.request(|files| {
            files.keys().filter_map(|name| Some(name.strip_prefix(directory)?[1..].to_owned())).collect()
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> LocalBoxFuture<'a, Result<(), StoreError>> {
        self.request(|files| drop(files.remove(name)))
    }
}

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await.unwrap();
    let client = connect(cluster.bootstrap()).await.unwrap();
    (cluster, client)
}

#[tokio::test]
async fn only_deletions_that_are_no_purges_cause_a_warning() {
    let ((_cluster, client), store) = (start().await, Memory::default());
    let admin = client.admin();
    // The retention, and the offset of a group.
    let topics = [
        ("expiring", "3600000", Some(2)),
        ("lagging", "-1", Some(1)),
        ("purged", "-1", Some(2)),
        ("unread", "-1", None),
    ];
    for (topic, retention, _) in topics {
        admin.create_topic(NewTopic::new(topic).partitions(1).config("retention.ms", retention)).await.unwrap();
        client.send(topic, "copied").await.unwrap();
    }
    store.back_up(&client, 1).await;
    for (topic, _, offset) in topics {
        client.send(topic, "deleted").await.unwrap();
        if let Some(offset) = offset {
            admin.set_group_offsets("application", [(topic, 0, offset)]).await.unwrap();
        }
        admin.delete_records(topic, 0, 2).await.unwrap();
    }
    let mut warnings = store.back_up(&client, 2).await;
    warnings.sort();
    let named = warnings.iter().filter_map(|it| it.split_once(": offsets 1 to 1 were deleted")?.0.rsplit(' ').next());
    assert!(named.eq(["expiring", "lagging", "unread"]), "{warnings:?}");
}

/// Users, ACLs and quotas take the same path, and only quotas need no cluster key.
#[tokio::test]
async fn a_restore_names_what_its_own_cluster_has_removed_and_adds_it_only_to_another() {
    let ((_own, own), (_other, other), store) = (start().await, start().await, Memory::default());
    let bob = QuotaTarget { user: Some(QuotaName::Named("bob".into())), ..QuotaTarget::default() };
    own.admin().alter_quotas(bob.clone(), [("producer_byte_rate", Some(1e6))]).await.unwrap();
    store.back_up(&own, 1).await;
    own.admin().alter_quotas(bob, [("producer_byte_rate", None)]).await.unwrap();
    for (client, quotas) in [(own, 0), (other, 1)] {
        let destination = Destination::new(&client);
        let repository = Repository::new(&store, destination.admin(), TIMEOUT);
        let plan = repository.plan(&destination, &RestoreOptions::default()).await.unwrap();
        repository.restore(&destination, &plan, &|_| {}).await.unwrap();
        assert_eq!(destination.security().await.unwrap().quotas.len(), quotas);
        let named = plan.warnings.iter().filter(|it| it.starts_with("not restored") && it.contains("user bob"));
        assert_eq!(named.count(), 1 - quotas, "{:?}", plan.warnings);
    }
}

#[tokio::test]
async fn a_backup_of_an_unfinished_restore_says_so_and_lets_no_older_one_expire() {
    let ((_cluster, client), store) = (start().await, Memory::default());
    client.send("orders", "one").await.unwrap();
    store.back_up(&client, 1).await;
    client.admin().delete_topic("orders").await.unwrap();
    let destination = Destination::new(&client);
    let repository = Repository::new(&store, destination.admin(), TIMEOUT);
    let plan = repository.plan(&destination, &RestoreOptions::default()).await.unwrap();
    let objects = store.0.borrow().clone();
    store.0.borrow_mut().retain(|name, _| !name.starts_with("data/"));
    assert!(repository.restore(&destination, &plan, &|_| {}).await.is_err());
    store.0.borrow_mut().extend(objects);

    let (source, keep) = (Source::new(&client, SourceOptions::default()), Some(Duration::ZERO));
    let options = CreateOptions { keep, ..CreateOptions::default() };
    let created = repository.create(&source, 2, &options, Box::pin(pending()), &|_| {}).await.unwrap();
    assert!(created.catalog.limits.iter().any(|limit| limit.starts_with("topic orders was being restored")));
    assert_eq!(repository.backups().await.unwrap().len(), 2);
}
