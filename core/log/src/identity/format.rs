//! The format of the `identity` file.
//!
//! Invariant: the file holds two copies in separate blocks, so it survives any single bad sector.

use bytes::{Buf, BufMut, Bytes};
use kauri_base::{
    ids::{BootNumber, ClusterId, DirectoryId, FeatureLevel, ImageVersion, NodeId, Uuid},
    io::{Exit, FileName},
};
use kauri_protocol::crc;

use super::{DirectoryState, Home, Identity, Move, PreviousIncarnation};
use crate::wal::WalKey;

const MAGIC: [u8; 8] = *b"KauriIDN";
/// Versions the whole data directory, because startup reads this file first.
const VERSION: u16 = 15;
/// Magic, version, feature level, CRC. Their layout never changes, so an older build can refuse the directory.
const PREFIX_BYTES: usize = 16;
/// Each copy is padded to whole blocks.
const BLOCK_BYTES: usize = 4096;

/// Flag bits.
const HAS_WAL: u8 = 1;
const HAS_CLUSTER: u8 = 2;
const HAS_PREVIOUS_FILES: u8 = 4;
const IS_NEEDED: u8 = 8;
/// The higher bits of the flags encode the [`DirectoryState`].
const TRUST_SHIFT: u32 = 4;

impl Identity {
    /// The whole file: two identical copies. All numbers are little-endian: magic, version (u16), level (u16), CRC-32C
    /// of the rest of the copy (u32), node (i32), directory id (16 bytes), boot number (u64), key of the WAL (u64),
    /// flags (u8: 1 has a WAL, 2 has a cluster, 4 has previous files, 8 `is_needed`; the upper four bits are the
    /// directory's state: 1 suspect, 2 unexplained, 3 acknowledgements lost, 4 needs an operator), cluster id (16
    /// bytes), length of the formation (u32), formation, the unfinished move (u8: 0 none, 1 aside, 2 back) and its boot
    /// number (u64); directory id (16 bytes), key (u64) and boot number (u64) of the previous incarnation, or zeros;
    /// whether it has a home (u8), and if so its hash and image version (u64 each); zeros up to the next block.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(2 * BLOCK_BYTES);
        out.put_slice(&MAGIC);
        out.put_u16_le(VERSION);
        out.put_u16_le(self.level.0.into());
        out.put_u32_le(0); // CRC, below
        out.put_i32_le(self.node.0);
        out.put_slice(&self.directory.0.0);
        out.put_u64_le(self.boot.0);
        out.put_u64_le(self.wal_key.0);
        out.put_u8(self.flags());
        out.put_slice(&self.cluster.unwrap_or_default().0.0);
        out.put_u32_le(u32::try_from(self.formation.len()).expect("the formation record is below 4 GiB"));
        out.put_slice(&self.formation);
        let (kind, boot) = match self.moving {
            None => (0, 0),
            Some(Move::Aside(boot)) => (1, boot.0),
            Some(Move::Back(boot)) => (2, boot.0),
        };
        out.put_u8(kind);
        out.put_u64_le(boot);
        if let Some(before) = &self.before {
            out.put_slice(&before.directory.0.0);
            out.put_u64_le(before.wal_key.0);
            out.put_u64_le(before.boot.0);
        } else {
            out.put_bytes(0, 32);
        }
        out.put_u8(self.home.is_some().into());
        if let Some(home) = self.home {
            out.put_u64_le(home.addresses);
            out.put_u64_le(home.since.0);
        }
        out.resize(out.len().next_multiple_of(BLOCK_BYTES), 0);
        let crc = crc(&out);
        out[PREFIX_BYTES - 4..PREFIX_BYTES].copy_from_slice(&crc.to_le_bytes());
        round_trip!(self, &out, |copy| decode_copy(&Bytes::copy_from_slice(copy), 0).ok());
        out.extend_from_within(..);
        out.into()
    }

    fn flags(&self) -> u8 {
        let bit = |is_set: bool, bit: u8| if is_set { bit } else { 0 };
        let trust = match self.trust {
            DirectoryState::Sound => 0,
            DirectoryState::Suspect => 1,
            DirectoryState::Unexplained => 2,
            DirectoryState::AcksLost => 3,
            DirectoryState::NeedsOperator => 4,
        };
        bit(self.has_wal, HAS_WAL)
            | bit(self.cluster.is_some(), HAS_CLUSTER)
            | bit(self.has_previous_files, HAS_PREVIOUS_FILES)
            | bit(self.is_needed, IS_NEEDED)
            | trust << TRUST_SHIFT
    }

    /// Takes whichever copy is intact.
    ///
    /// # Errors
    ///
    /// [`Exit::Damaged`] or, for a version or a level that this build does not know, [`Exit::Refused`].
    pub fn decode(bytes: &Bytes) -> Result<Self, Exit> {
        let middle = bytes.len() / 2;
        if middle == 0 || !bytes.len().is_multiple_of(2 * BLOCK_BYTES) {
            return Err(damaged(bytes.len(), "the file does not end where it should"));
        }
        decode_copy(&bytes.slice(..middle), 0)
            .or_else(|first| decode_copy(&bytes.slice(middle..), middle).map_err(|_| first))
    }

    /// Fails with [`Exit::Refused`] if the directory's feature level is above `newest`.
    pub fn check_level(&self, newest: FeatureLevel) -> Result<(), Exit> {
        if self.level > newest { Err(too_new(self.level.0.into(), newest)) } else { Ok(()) }
    }
}

/// The error for a directory whose feature level is above `newest`.
fn too_new(level: u16, newest: FeatureLevel) -> Exit {
    Exit::Refused(format!(
        "the data directory has feature level {level}, and this build knows levels up to {newest}: start a newer build"
    ))
}

fn damaged(offset: usize, what: &str) -> Exit {
    Exit::Damaged { file: FileName::Identity.path(), offset: offset as u64, what: what.to_owned() }
}

/// `at`: where the copy begins in the file.
fn decode_copy(bytes: &Bytes, at: usize) -> Result<Identity, Exit> {
    let damaged = |offset: usize, what: &str| damaged(at + offset, what);
    let mut prefix = bytes.get(..PREFIX_BYTES).ok_or_else(|| damaged(bytes.len(), "the file is too short"))?;
    if prefix[..8] != MAGIC {
        return Err(damaged(0, "this is not an identity file"));
    }
    prefix.advance(8);
    let (version, level) = (prefix.get_u16_le(), prefix.get_u16_le());
    if !crc_holds(bytes) {
        return Err(damaged(PREFIX_BYTES, "the checksum does not match"));
    }
    if version < VERSION {
        return Err(Exit::Refused(format!(
            "the data directory has format {version}, from a build before the first release: use that build to copy \
             its records out, or start with an empty directory"
        )));
    }
    if version > VERSION {
        return Err(Exit::Refused(format!(
            "the file identity has version {version}, which this build does not know: start a newer one"
        )));
    }
    let level =
        u8::try_from(level).ok().and_then(FeatureLevel::supported).ok_or(too_new(level, FeatureLevel::NEWEST))?;
    let mut body = bytes.slice(PREFIX_BYTES..);
    let short = || damaged(bytes.len(), "the file is too short");
    let node = NodeId(body.try_get_i32_le().map_err(|_| short())?);
    let directory = DirectoryId(Uuid(take16(&mut body).ok_or_else(short)?));
    let boot = BootNumber(body.try_get_u64_le().map_err(|_| short())?);
    let wal_key = WalKey(body.try_get_u64_le().map_err(|_| short())?);
    let flags = body.try_get_u8().map_err(|_| short())?;
    let cluster = ClusterId(Uuid(take16(&mut body).ok_or_else(short)?));
    let length = body.try_get_u32_le().map_err(|_| short())? as usize;
    if body.len() < length {
        return Err(short());
    }
    let formation = body.split_to(length);

    let moving = match (body.try_get_u8().map_err(|_| short())?, body.try_get_u64_le().map_err(|_| short())?) {
        (0, 0) => None,
        (1, boot) => Some(Move::Aside(BootNumber(boot))),
        (2, boot) => Some(Move::Back(BootNumber(boot))),
        _ => return Err(damaged(bytes.len(), "the recorded move is invalid")),
    };
    let before = take_previous(&mut body);
    let home = take_home(&mut body);
    if body.iter().any(|byte| *byte != 0) {
        return Err(damaged(bytes.len(), "the file does not end where it should"));
    }
    let trust = match flags >> TRUST_SHIFT {
        0 => DirectoryState::Sound,
        1 => DirectoryState::Suspect,
        2 => DirectoryState::Unexplained,
        3 => DirectoryState::AcksLost,
        4 => DirectoryState::NeedsOperator,
        _ => return Err(damaged(bytes.len(), "what it says of itself makes no sense")),
    };
    Ok(Identity {
        node,
        directory,
        boot,
        wal_key,
        level,
        has_wal: flags & HAS_WAL != 0,
        cluster: (flags & HAS_CLUSTER != 0).then_some(cluster),
        formation,
        has_previous_files: flags & HAS_PREVIOUS_FILES != 0,
        moving,
        trust,
        is_needed: flags & IS_NEEDED != 0,
        before,
        home,
    })
}

/// Returns `None` if the fields are zero or missing.
fn take_previous(body: &mut Bytes) -> Option<PreviousIncarnation> {
    let directory = DirectoryId(Uuid(take16(body)?));
    let wal_key = WalKey(body.try_get_u64_le().ok()?);
    let boot = BootNumber(body.try_get_u64_le().ok()?);
    (boot.0 > 0).then_some(PreviousIncarnation { directory, wal_key, boot })
}

fn take_home(body: &mut Bytes) -> Option<Home> {
    body.try_get_u8().ok().filter(|has_home| *has_home == 1)?;
    Some(Home { addresses: body.try_get_u64_le().ok()?, since: ImageVersion(body.try_get_u64_le().ok()?) })
}

fn crc_holds(copy: &[u8]) -> bool {
    crc(copy).to_le_bytes() == copy[PREFIX_BYTES - 4..PREFIX_BYTES]
}

fn crc(copy: &[u8]) -> u32 {
    crc::append(crc::of(&copy[..PREFIX_BYTES - 4]), &copy[PREFIX_BYTES..])
}

fn take16(body: &mut Bytes) -> Option<[u8; 16]> {
    let (head, _) = body.split_first_chunk::<16>()?;
    let head = *head;
    body.advance(16);
    Some(head)
}
