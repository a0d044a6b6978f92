//! The `identity` file, which ties a data directory to its node and cluster.
//!
//! Owns the directory's ids, its boot number and the cluster's formation. Invariants: the boot number is durable before
//! startup continues. The file is replaced atomically by renaming `identity.new`. A damaged file, another node's file,
//! or data without the file is refused and never overwritten. `identity.new` is preallocated. If a full disk has taken
//! that space too, the file's two copies are overwritten one after the other, so that one of them is always intact.
//!
//! A node that may have lost votes or acknowledgements begins a new incarnation: it gets a new directory id, and its
//! files move to `previous/`. The identity records that move first, so a start after a crash completes it before it
//! reads any other file. Does not decide when an incarnation ends, nor when a cluster forms.

mod format;

use std::collections::VecDeque;

use bytes::Bytes;
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, ImageVersion, NodeId, OperationId, Uuid},
    io::{
        Directory, DiskAction, DiskError, DiskOperation, DiskOutput, DiskResult, Effects, Exit, FileName, Issuer,
        OperationIds, PreviousFiles,
    },
    limits::SECTOR_BYTES,
    rng::Rng,
};

use super::{
    wal::WalKey,
    window::{Fetched, Window},
};

/// Largest identity file.
const IDENTITY_BYTES_MAX: usize = 128 << 10;
/// Space preallocated for the next version of the identity file: two blocks, enough for a large cluster.
const IDENTITY_AHEAD_BYTES: usize = 8 << 10;

/// The contents of the `identity` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub node: NodeId,
    pub directory: DirectoryId,
    /// The number of this start, from 1.
    pub boot: BootNumber,
    pub wal_key: WalKey,
    /// The highest feature level that any file in the directory may use.
    pub level: FeatureLevel,
    /// Whether this directory has ever had a WAL. If so, a missing WAL counts as damage.
    pub has_wal: bool,
    /// Set once this node knows that the cluster has formed.
    pub cluster: Option<ClusterId>,
    /// The encoded parameters of cluster formation. Empty until the cluster has formed.
    pub formation: Bytes,
    /// Whether `previous/` may hold files. They are removed once this node has copied its data back from its peers.
    pub has_previous_files: bool,
    /// An unfinished move to or from `previous/`. Meanwhile, files of two incarnations may be mixed.
    pub moving: Option<Move>,
    pub trust: DirectoryState,
    /// Some group has no majority without this node, so the directory is never abandoned automatically.
    pub is_needed: bool,
    /// The previous incarnation, while it can be restored.
    pub before: Option<PreviousIncarnation>,
    /// `None` until this data directory has been used in its cluster under the node's current addresses.
    pub home: Option<Home>,
}

/// The addresses at which a data directory was last used in its cluster. At other addresses it may be a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Home {
    /// A hash of the node's peer address and advertised addresses.
    pub addresses: u64,
    /// Node addresses are trusted from this metadata version on. In a copy, older ones may lead to the original
    /// cluster.
    pub since: ImageVersion,
}

/// The ids needed to roll back to the previous incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousIncarnation {
    pub directory: DirectoryId,
    pub wal_key: WalKey,
    /// Its files are in `previous/<boot>/`.
    pub boot: BootNumber,
}

/// A move of all files to or from `previous/<boot>/`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Move {
    Aside(BootNumber),
    Back(BootNumber),
}

impl Move {
    pub fn actions(self) -> [DiskAction; 4] {
        Directory::DATA.map(|directory| {
            DiskAction::Previous(match self {
                Self::Aside(boot) => PreviousFiles::SetAside { boot, directory },
                Self::Back(boot) => PreviousFiles::Restore { boot, directory },
            })
        })
    }
}

/// Whether the node can trust the directory's contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DirectoryState {
    #[default]
    Sound,
    /// The last startup found unexplained damage. The next one checks again, in case the read error was transient.
    Suspect,
    /// Two startups in a row found unexplained damage. The next one begins a new incarnation.
    Unexplained,
    /// Peers know of votes or acknowledgements that are missing here, although no file looks damaged. The next startup
    /// begins a new incarnation, with no rollback.
    AcksLost,
    /// Like [`DirectoryState::AcksLost`], but [`Identity::is_needed`] is set: startup fails until an operator decides.
    NeedsOperator,
}

impl Identity {
    fn as_previous(&self) -> PreviousIncarnation {
        PreviousIncarnation { directory: self.directory, wal_key: self.wal_key, boot: self.boot }
    }

    /// The identity of the previous incarnation, with the move that restores its files.
    pub fn taken_back(&self) -> Option<Self> {
        let PreviousIncarnation { directory, wal_key, boot } = self.before?;
        Some(Self {
            directory,
            wal_key,
            has_wal: true,
            moving: Some(Move::Back(boot)),
            trust: DirectoryState::Sound,
            before: None,
            ..self.clone()
        })
    }
}

/// Reads the file, increments the boot number, and writes changes. Call [`IdentityKeeper::poll`] after other calls.
#[derive(Debug)]
pub struct IdentityKeeper {
    node: NodeId,
    newest_level: FeatureLevel,
    fresh: Fresh,
    durable: Option<Identity>,
    /// The identity with all changes, durable or not.
    wanted: Option<Identity>,
    step: Step,
    operation: Option<OperationId>,
    window: Window,
    /// The file was read from its second copy, and has not been written since.
    is_first_copy_damaged: bool,
}

/// How many unreadable sectors to tolerate: as many as one of the identity's two copies usually occupies.
const UNREADABLE_SECTORS_MAX: usize = 8;

/// The ids for a new directory or incarnation.
#[derive(Clone, Copy, Debug)]
struct Fresh {
    directory: DirectoryId,
    wal_key: WalKey,
}

/// The next operation, or the one in flight.
#[derive(Debug)]
enum Step {
    Read,
    /// The file is missing: check that there is no WAL either.
    List,
    Idle,
    Write(Identity),
    /// Truncates the preallocated file, which may be longer than the new contents.
    Cut(Identity),
    Sync(Identity),
    Rename(Identity),
    SyncDirectory(Identity),
    /// The remaining actions of a change in place.
    Overwrite {
        identity: Identity,
        actions: VecDeque<DiskAction>,
    },
    /// Preallocates `identity.new`, so the next change needs no free space.
    MakeAhead,
    SyncAhead,
    /// The remaining actions of a [`Move`].
    Move(VecDeque<DiskAction>),
}

impl IdentityKeeper {
    /// `random` generates the id and WAL key of a new data directory, and must differ between starts. A directory with
    /// a feature level above `newest_level` is refused.
    pub fn start(node: NodeId, newest_level: FeatureLevel, random: &mut Rng) -> Self {
        let fresh = Fresh { directory: DirectoryId(Uuid(random.bytes16())), wal_key: WalKey(random.next_u64()) };
        let (step, window) = (Step::Read, window());
        Self {
            node,
            newest_level,
            fresh,
            durable: None,
            wanted: None,
            step,
            operation: None,
            window,
            is_first_copy_damaged: false,
        }
    }

    /// Rereads a file that looked damaged, in case the read error was transient.
    pub fn read_again(&mut self) {
        assert!(self.wanted.is_none(), "the identity file is reread only if it could not be loaded");
        (self.step, self.window) = (Step::Read, window());
    }

    /// Gives the directory new ids in the same cluster. Panics before the file has been read.
    pub fn begin_incarnation(&mut self) {
        let known = self.wanted.clone().expect("the identity is loaded before it is changed");
        let before = match known.trust {
            DirectoryState::Sound | DirectoryState::Suspect | DirectoryState::Unexplained => {
                // If the cluster never admitted the current incarnation, keep the earlier one: it has the full data.
                Some(known.before.unwrap_or(known.as_previous()))
            }
            DirectoryState::AcksLost | DirectoryState::NeedsOperator => None,
        };
        let Fresh { directory, wal_key } = self.fresh;
        self.wanted = Some(Identity {
            directory,
            wal_key,
            has_wal: false,
            has_previous_files: true,
            moving: Some(Move::Aside(known.boot)),
            trust: DirectoryState::Sound,
            is_needed: false,
            before,
            ..known
        });
    }

    /// Rules out a rollback to the previous incarnation, once the cluster has assigned replicas to the new one.
    pub fn forget_before(&mut self) {
        self.wanted.as_mut().expect("the identity is loaded before it is changed").before = None;
    }

    pub fn set_home(&mut self, home: Option<Home>) {
        self.wanted.as_mut().expect("the identity is loaded before it is changed").home = home;
    }

    /// Makes the next boot number higher than `boot`. The node must exit once the change is durable.
    pub fn skip_boots(&mut self, boot: BootNumber) {
        let wanted = self.wanted.as_mut().expect("the identity is loaded before it is changed");
        wanted.boot = wanted.boot.max(boot);
    }

    pub fn set_needed(&mut self, is_needed: bool) {
        self.wanted.as_mut().expect("the identity is loaded before it is changed").is_needed = is_needed;
    }

    /// Panics before the file has been read. Wait for [`IdentityKeeper::is_durable`] afterwards.
    pub fn set_trust(&mut self, trust: DirectoryState) {
        self.wanted.as_mut().expect("the identity is loaded before it is changed").trust = trust;
    }

    /// Raises [`Identity::level`]. Write no data in the new formats until [`IdentityKeeper::has_level`] is true.
    pub fn raise_level(&mut self, level: FeatureLevel) {
        let wanted = self.wanted.as_mut().expect("the identity is loaded before it is changed");
        wanted.level = wanted.level.max(level);
    }

    /// Whether the durable feature level is at least `level`.
    pub fn has_level(&self, level: FeatureLevel) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.level >= level)
    }

    /// `previous/` was removed.
    pub fn forget_previous_files(&mut self) {
        let wanted = self.wanted.as_mut().expect("the identity is loaded before it is changed");
        (wanted.has_previous_files, wanted.before) = (false, None);
    }

    fn new_identity(&self) -> Identity {
        Identity {
            node: self.node,
            directory: self.fresh.directory,
            boot: BootNumber(1),
            wal_key: self.fresh.wal_key,
            level: FeatureLevel::FIRST,
            has_wal: false,
            cluster: None,
            formation: Bytes::new(),
            has_previous_files: false,
            moving: None,
            trust: DirectoryState::Sound,
            is_needed: false,
            before: None,
            home: None,
        }
    }

    /// The durable identity, or `None` until this boot number is durable.
    pub fn identity(&self) -> Option<&Identity> {
        self.durable.as_ref().filter(|identity| Some(identity.boot) == self.wanted.as_ref().map(|wanted| wanted.boot))
    }

    /// Whether all changes are durable and no move is pending.
    pub fn is_durable(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.moving.is_none()) && self.durable == self.wanted
    }

    /// Records the formed cluster. Panics before the file is read. Wait for [`IdentityKeeper::is_durable`] next.
    pub fn set_cluster(&mut self, cluster: ClusterId, formation: Bytes) {
        let wanted = self.wanted.as_mut().expect("the identity is loaded before it is changed");
        assert!(wanted.cluster.is_none_or(|known| known == cluster), "a directory never changes its cluster");
        assert!(formation.len() <= IDENTITY_BYTES_MAX / 4, "the formation record fits into the identity file");
        wanted.cluster = Some(cluster);
        wanted.formation = formation;
    }

    /// The first write of the WAL is durable. From the next start on a missing WAL is damage.
    pub fn set_has_wal(&mut self) {
        self.wanted.as_mut().expect("the identity is loaded before it is changed").has_wal = true;
    }

    pub fn poll(&mut self, effects: &mut Effects, ids: &mut OperationIds) {
        if self.operation.is_some() {
            return;
        }
        if matches!(self.step, Step::Idle) && self.durable != self.wanted {
            self.step = Step::Write(self.wanted.clone().expect("a changed identity exists"));
        }
        if let (Step::Idle, Some(Identity { moving: Some(moving), .. })) = (&self.step, &self.durable) {
            self.step = Step::Move(moving.actions().into());
        }
        let action = match &self.step {
            Step::Move(actions) | Step::Overwrite { actions, .. } => actions[0].clone(),
            Step::Idle => return,
            Step::Read => {
                if let Fetched::Wait = self.window.bytes(FileName::Identity, 0, IDENTITY_BYTES_MAX + 1) {
                    self.window.poll(effects, ids);
                }
                return;
            }
            Step::List => DiskAction::List { directory: Directory::Wal },
            Step::Write(identity) => {
                let slices = vec![identity.encode()];
                DiskAction::Write { file: FileName::IdentityNew, offset: 0, slices }
            }
            Step::Cut(identity) => {
                DiskAction::Truncate { file: FileName::IdentityNew, length: identity.encode().len() as u64 }
            }
            Step::Sync(_) | Step::SyncAhead => DiskAction::Sync { file: FileName::IdentityNew },
            Step::Rename(_) => DiskAction::Rename { from: FileName::IdentityNew, to: FileName::Identity },
            Step::MakeAhead => {
                let slices = vec![Bytes::from_static(&[0; IDENTITY_AHEAD_BYTES])];
                DiskAction::Write { file: FileName::IdentityNew, offset: 0, slices }
            }
            Step::SyncDirectory(_) => DiskAction::SyncDirectory { directory: Directory::Root },
        };
        let id = ids.next_id(Issuer::Identity);
        self.operation = Some(id);
        effects.disk.push(DiskOperation { id, action });
    }

    /// False if the operation is not the keeper's.
    ///
    /// # Errors
    ///
    /// [`Exit::Damaged`], [`Exit::Refused`] if the directory is another node's, and [`Exit::DiskFailed`].
    pub fn handle(&mut self, operation: OperationId, result: &DiskResult) -> Result<bool, Exit> {
        if self.window.handle(operation, result) {
            self.has_read()?;
            return Ok(true);
        }
        if self.operation != Some(operation) {
            return Ok(false);
        }
        self.operation = None;
        let failed = |operation, file: FileName| {
            move |error: &DiskError| Exit::DiskFailed { operation, file: file.path(), error: *error }
        };
        self.step = match std::mem::replace(&mut self.step, Step::Idle) {
            Step::List => {
                refuse_data_without_identity(result)?;
                self.wanted = Some(self.new_identity());
                Step::Idle
            }
            Step::Write(identity) if matches!(result, Err(DiskError::Full)) && self.fits_in_place(&identity) => {
                Step::Overwrite { actions: self.overwrite(&identity), identity }
            }
            Step::Overwrite { identity, mut actions } => {
                result.as_ref().map_err(failed("write", FileName::Identity))?;
                actions.pop_front();
                if actions.is_empty() { Step::SyncDirectory(identity) } else { Step::Overwrite { identity, actions } }
            }
            Step::Write(identity) => {
                result.as_ref().map_err(failed("write", FileName::IdentityNew))?;
                Step::Cut(identity)
            }
            Step::Cut(identity) => {
                result.as_ref().map_err(failed("truncation", FileName::IdentityNew))?;
                Step::Sync(identity)
            }
            Step::Sync(identity) => {
                result.as_ref().map_err(failed("sync", FileName::IdentityNew))?;
                Step::Rename(identity)
            }
            Step::Rename(identity) => {
                result.as_ref().map_err(failed("rename", FileName::IdentityNew))?;
                Step::SyncDirectory(identity)
            }
            Step::SyncDirectory(identity) => {
                result.as_ref().map_err(failed("directory sync", FileName::Identity))?;
                self.durable = Some(identity);
                self.is_first_copy_damaged = false;
                Step::MakeAhead
            }
            Step::MakeAhead | Step::SyncAhead if matches!(result, Err(DiskError::Full)) => Step::Idle,
            Step::MakeAhead => {
                result.as_ref().map_err(failed("write", FileName::IdentityNew))?;
                Step::SyncAhead
            }
            Step::SyncAhead => {
                result.as_ref().map_err(failed("sync", FileName::IdentityNew))?;
                Step::Idle
            }
            Step::Move(mut actions) => {
                if let Err(error) = *result {
                    return Err(Exit::DiskFailed { operation: "rename", file: PreviousFiles::PATH.to_owned(), error });
                }
                actions.pop_front();
                if actions.is_empty() {
                    self.wanted.as_mut().expect("the identity is loaded before it is changed").moving = None;
                    Step::Idle
                } else {
                    Step::Move(actions)
                }
            }
            Step::Read | Step::Idle => panic!("the identity keeper issues no operation while it reads or is idle"),
        };
        Ok(true)
    }

    fn fits_in_place(&self, identity: &Identity) -> bool {
        self.durable.as_ref().is_some_and(|durable| durable.encode().len() == identity.encode().len())
    }

    /// The actions that change the file without free space. The copy that was read goes last: the other may be torn.
    fn overwrite(&self, identity: &Identity) -> VecDeque<DiskAction> {
        let file = FileName::Identity;
        let copy = one_copy(identity);
        let second = copy.len() as u64;
        let offsets = if self.is_first_copy_damaged { [0, second] } else { [second, 0] };
        // A killed process may have left the copy that was read only in the page cache.
        let mut actions = VecDeque::from([DiskAction::Sync { file }]);
        for offset in offsets {
            actions.push_back(DiskAction::Write { file, offset, slices: vec![copy.clone()] });
            actions.push_back(DiskAction::Sync { file });
        }
        actions
    }

    /// Handles a completed read. More reads follow if some sectors are unreadable.
    fn has_read(&mut self) -> Result<(), Exit> {
        match self.window.bytes(FileName::Identity, 0, IDENTITY_BYTES_MAX + 1) {
            Fetched::Wait => {}
            Fetched::Bytes(bytes) => {
                self.step = Step::Idle;
                self.load(&bytes)?;
            }
            Fetched::Failed(DiskError::NotFound) => self.step = Step::List,
            Fetched::Failed(error) => {
                return Err(Exit::DiskFailed { operation: "read", file: FileName::Identity.path(), error });
            }
        }
        Ok(())
    }

    /// Validates the file and increments the boot number.
    fn load(&mut self, bytes: &Bytes) -> Result<(), Exit> {
        let found = Identity::decode(bytes)?;
        if found.node != self.node {
            return Err(Exit::Refused(format!(
                "this data directory belongs to node {}, but the configuration says node {}: use the directory of node \
                 {}, or correct the node id",
                found.node, self.node, self.node
            )));
        }
        found.check_level(self.newest_level)?;
        self.is_first_copy_damaged = !bytes.starts_with(&one_copy(&found));
        let boot = BootNumber(found.boot.0 + 1);
        self.wanted = Some(Identity { boot, ..found.clone() });
        self.durable = Some(found);
        Ok(())
    }
}

fn one_copy(identity: &Identity) -> Bytes {
    let both = identity.encode();
    both.slice(..both.len() / 2)
}

/// Reads the whole file at once, with zeros for unreadable sectors.
fn window() -> Window {
    // More than `UNREADABLE_SECTORS_MAX` bad sectors in such a small file mean that the device is broken.
    Window::new(Issuer::Identity, IDENTITY_BYTES_MAX + 1).with_rescue(SECTOR_BYTES, UNREADABLE_SECTORS_MAX)
}

/// Fails if a WAL exists without an identity file: a new identity would forget votes and acknowledgements.
fn refuse_data_without_identity(result: &DiskResult) -> Result<(), Exit> {
    match result {
        Ok(DiskOutput::List(files)) if files.is_empty() => Ok(()),
        Ok(DiskOutput::List(files)) => Err(Exit::Refused(format!(
            "this data directory holds {} but no file named identity: restore that file. Otherwise move the directory \
             away and keep it: with an empty one, the node gets back only what other nodes have",
            files[0].0.path()
        ))),
        Ok(DiskOutput::Done | DiskOutput::Read(_)) => panic!("a directory listing returns a list"),
        Err(error) => Err(Exit::DiskFailed { operation: "listing", file: Directory::Wal.path(), error: *error }),
    }
}
