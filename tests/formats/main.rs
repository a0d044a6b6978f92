//! Opens the sample of each release, and lets its applications go on. See docs/design/formats.md.
//!
//! A sample has the directories of three nodes, their key and tier, a backup, and the state directory of a streams
//! application. Each module writes one part and checks it. Invariant: a committed sample never changes, and nothing that
//! is checked expires with the wall clock.

mod broker;
mod connect;
mod newer;
mod registry;
mod site;
mod streams;

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

use kauri_tests::cluster::Node;

use self::site::{Site, block_on, succeed};

/// The prefixes of two equal sets of topics and groups. The nodes have saved the first in their checkpoints,
/// and replay the second from their WALs.
const SETS: [&str; 2] = ["saved", "logged"];

/// With `SAMPLE=FILE`, it opens only that sample, and first writes it if it is missing.
#[test]
fn samples_go_on_from_their_directories_and_from_their_backups() {
    if let Some(sample) = env::var_os("SAMPLE").map(PathBuf::from) {
        if !sample.exists() {
            write(&sample);
        }
        return open(&sample);
    }
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("samples");
    let own = samples.join(concat!(env!("CARGO_PKG_VERSION"), ".tar.zst"));
    assert!(own.exists(), "this version has no sample: run `tests/formats/run sample {}`", own.display());
    fs::read_dir(samples).unwrap().for_each(|sample| open(&sample.unwrap().path()));
}

fn write(sample: &Path) {
    let mut site = Site::new(3);
    // The clients end with their runtime, so their members and transactions stay.
    block_on(async {
        broker::write_cluster(&mut site).await;
        registry::write(&site).await;
        streams::write(&site).await;
        connect::write(&site).await;
        broker::write(&site, SETS[0]).await;
        site.kauri("backup create backup");
        site.cluster.stop();
        site.cluster.nodes.iter_mut().for_each(Node::start);
        site.cluster.wait_until_ready();
        broker::write(&site, SETS[1]).await;
        site.kauri("backup create backup");
        site.cluster.nodes.iter_mut().for_each(Node::kill);
    });
    // Most of a WAL file is zeros. These options need the GNU tools; any `tar` unpacks the result.
    let sparse = tempfile::tempdir().unwrap();
    succeed(Command::new("cp").args(["-a", "--sparse=always"]).arg(site.path(".")).arg(sparse.path()));
    let (archive, options) =
        (site.path("sample.tar"), "--sparse --sort=name --owner=0 --group=0 --numeric-owner --mtime=2001-09-09");
    succeed(Command::new("tar").args(options.split(' ')).arg("-cf").arg(&archive).arg(".").current_dir(&sparse));
    // Unlike gzip, zstd finds what the replicas have in common.
    fs::write(sample, zstd::bulk::compress(&fs::read(archive).unwrap(), 21).unwrap()).unwrap();
}

fn open(sample: &Path) {
    println!("{}", sample.display());
    let files = tempfile::tempdir().unwrap();
    fs::write(files.path().join("sample.tar"), zstd::decode_all(fs::File::open(sample).unwrap()).unwrap()).unwrap();
    succeed(Command::new("tar").args(["-xf", "sample.tar"]).current_dir(&files));
    succeed(Command::new("cp").args(["-R", "backup", "continued"]).current_dir(&files));

    let mut site = Site::start(3, files);
    let from_directories = block_on(async {
        broker::check_cluster(&site).await;
        let restored = check(&site).await;
        for set in SETS {
            broker::check_sessions(&site, set).await;
        }
        restored
    });
    site.kauri("storage verify --read");
    site.kauri("backup create continued");
    site.kauri("backup verify continued");
    site.cluster.stop_and_verify();

    let restored = Site::new(1);
    for name in ["backup", "ann.password"] {
        fs::rename(site.path(name), restored.path(name)).unwrap();
    }
    restored.kauri("restore backup");
    let from_backup = block_on(check(&restored));
    assert!(from_directories < from_backup, "only the application without a state directory reads its changelogs");
}

/// Checks what both the directories and the backup have. Returns how many changelog records were restored.
async fn check(site: &Site) -> u64 {
    broker::check_shared(site).await;
    for set in SETS {
        broker::check(site, set).await;
    }
    registry::check(site).await;
    tokio::join!(streams::check(site), connect::check(site)).0
}
