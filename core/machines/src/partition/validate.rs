//! The stateless checks of a producer's batch, which run before it is proposed, and its conversion to the topic's
//! compression.
//!
//! The header is not trusted, so every record is parsed, even if compressed. A malformed batch would block consumers,
//! and a wrong maximum timestamp would break retention and lookups by time.

use bytes::Bytes;
use kauri_base::{
    ids::Offset,
    limits::{BATCH_BYTES_MAX, RECORD_ERRORS_MAX},
    time::Wall,
};
use kauri_protocol::{
    crc,
    error::ErrorCode,
    messages::produce::BatchIndexAndErrorMessage,
    records::{
        BatchError, BatchHeader, BatchView, Compression, RecordSummary, TimestampType,
        condition::{Condition, ConditionError},
    },
    wire::Str,
};

use super::{ConditionalRecord, KeyHash, Requirement};
use crate::metadata::TopicConfigs;

/// The timestamp of records that have none.
const NO_TIMESTAMP: i64 = -1;
/// The most records in a batch with conditions. Each takes up to 17 bytes in the Raft entry, however well it compresses.
const CONDITIONAL_RECORDS_MAX: i32 = 1 << 16;
/// A batch with conditions is decompressed whole. It may take `max.message.bytes` then, within these bounds.
const CONDITIONAL_BYTES_MIN: usize = 4 << 20;
const CONDITIONAL_BYTES_MAX: usize = 16 << 20;

/// The topic settings that batches are validated against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rules {
    pub message_bytes_max: usize,
    /// The size limit of one record in a compressed batch.
    pub decompressed_bytes_max: usize,
    pub log_append_time: bool,
    pub timestamp_before_max_ms: i64,
    pub timestamp_after_max_ms: i64,
    /// The topic is compacted.
    pub needs_keys: bool,
    /// See [`TopicConfigs::compression`].
    pub compression: Option<(Compression, Option<i32>)>,
    /// The most invalid records that an error response lists. The first one is always listed.
    pub record_errors_max: usize,
}

/// A batch that may be proposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Valid {
    pub batch: Bytes,
    /// The largest timestamp of the batch's records, if it differs from the one in the header.
    pub max_timestamp: Option<i64>,
    /// `batch` is a new allocation, with the topic's compression or without its conditions.
    pub is_converted: bool,
    pub conditions: Conditions,
}

/// Where the conditions of a batch are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conditions {
    None,
    /// The batch may not be proposed before [`Valid::extract_conditions`].
    InHeaders,
    Extracted(Vec<ConditionalRecord>),
}

/// Why a batch is refused.
#[derive(Clone, Debug, PartialEq)]
pub struct Invalid {
    pub code: ErrorCode,
    pub message: String,
    /// The first [`RECORD_ERRORS_MAX`] invalid records. Empty if the error concerns the whole batch.
    pub records: Vec<BatchIndexAndErrorMessage>,
}

impl Rules {
    pub fn of(configs: &TopicConfigs) -> Self {
        Self {
            message_bytes_max: (configs.max_message_bytes() as usize).min(BATCH_BYTES_MAX),
            decompressed_bytes_max: configs.max_decompressed_bytes(),
            log_append_time: configs.timestamp_type() == TimestampType::LogAppendTime,
            timestamp_before_max_ms: configs.timestamp_before_max_ms(),
            timestamp_after_max_ms: configs.timestamp_after_max_ms(),
            needs_keys: configs.compacts(),
            compression: configs.compression(),
            record_errors_max: RECORD_ERRORS_MAX,
        }
    }

    /// Whether a batch with this header is stored with another compression.
    pub fn converts(&self, header: &BatchHeader) -> bool {
        self.compression.is_some_and(|(to, _)| header.attributes.compression() != Ok(to))
    }
}

/// Validates one partition's records in a Produce request of `version`: exactly one whole producer batch (KIP-98) of
/// format 2, with a valid checksum. `budget_bytes` is the decompression budget; a refused batch is charged too.
pub fn validate(
    records: Bytes,
    version: i16,
    rules: Rules,
    wall: Wall,
    budget_bytes: &mut usize,
) -> Result<Valid, Invalid> {
    let invalid = |code, message: &str| Err(Invalid::new(code, message));
    if records.is_empty() {
        return invalid(ErrorCode::InvalidRecord, "there is no record batch");
    }
    let view = BatchView::new(records.clone()).map_err(|error| refuse_header(&error, &records))?;
    let header = view.header();
    if header.batch_bytes > rules.message_bytes_max {
        let message =
            format!("the batch has {} bytes and the topic allows {}", header.batch_bytes, rules.message_bytes_max);
        return Err(Invalid::new(ErrorCode::MessageTooLarge, message));
    }
    view.validate_crc().map_err(|error| Invalid::new(ErrorCode::CorruptMessage, error.to_string()))?;
    if header.attributes.is_control() {
        return invalid(ErrorCode::InvalidRecord, "clients must not write control records");
    }
    if header.attributes.is_transactional() && header.producer.id < 0 {
        return invalid(ErrorCode::InvalidRecord, "a transactional batch needs a producer id");
    }
    if header.record_count < 1 || !header.is_dense() {
        return invalid(ErrorCode::InvalidRecord, "the batch's count of records does not match its offsets");
    }
    let producer = header.producer;
    if producer.id >= 0 && (producer.epoch < 0 || producer.base_sequence < 0) {
        return invalid(ErrorCode::InvalidRecord, "a producer id comes with an epoch and a sequence number");
    }
    // Parsing made sure that the codec is known.
    if version < 7 && header.attributes.compression() == Ok(Compression::Zstd) {
        return invalid(ErrorCode::UnsupportedCompressionType, "zstd needs version 7 of Produce");
    }
    if header.attributes.timestamp_type() == TimestampType::LogAppendTime {
        return invalid(ErrorCode::InvalidTimestamp, "only the broker stamps batches with its own time");
    }
    validate_records(&view, rules, wall, budget_bytes)
}

/// The condition of a record that was sent to `partition`, or why it has none.
fn requirement(condition: Result<Condition, ConditionError>, partition: i32) -> Result<Requirement, String> {
    match condition.map_err(|error| error.to_string())? {
        Condition::Always => Ok(Requirement::Nothing),
        Condition::KeyUnchanged(named) | Condition::PartitionUnchanged(named) if named.partition != partition => {
            Err(format!("its condition names partition {}, but it was sent to partition {partition}", named.partition))
        }
        Condition::KeyUnchanged(named) => Ok(Requirement::KeyUnchanged(Offset(named.offset))),
        Condition::PartitionUnchanged(named) => Ok(Requirement::PartitionUnchanged(Offset(named.offset))),
    }
}

impl Valid {
    /// The memory that it holds beside its request.
    pub fn allocated_bytes(&self) -> usize {
        let batch_bytes = if self.is_converted { self.batch.len() } else { 0 };
        match &self.conditions {
            Conditions::Extracted(records) => batch_bytes + size_of_val(&records[..]),
            Conditions::None | Conditions::InHeaders => batch_bytes,
        }
    }

    /// Takes the conditions out of the records, so that whoever copies a record does not meet a stale one. The batch
    /// keeps its compression, at `level`.
    pub fn extract_conditions(self, partition: i32, rules: Rules, level: Option<i32>) -> Result<Self, Invalid> {
        if self.conditions != Conditions::InHeaders {
            return Ok(self);
        }
        let view = BatchView::new(self.batch).expect("a validated batch has a valid header");
        let limit_bytes = rules.message_bytes_max.clamp(CONDITIONAL_BYTES_MIN, CONDITIONAL_BYTES_MAX);
        let too_large = || {
            let message = format!(
                "a batch with conditions may have {CONDITIONAL_RECORDS_MAX} records and {limit_bytes} bytes before \
                 compression, and must fit max.message.bytes when it is compressed again: send smaller batches"
            );
            Invalid::new(ErrorCode::MessageTooLarge, message)
        };
        if view.header().record_count > CONDITIONAL_RECORDS_MAX || view.bytes().len() > limit_bytes {
            return Err(too_large());
        }
        let mut records = Vec::new();
        let mut refusal = None;
        let result = view.without_conditions(level, limit_bytes, |key, condition| {
            if refusal.is_some() {
                return;
            }
            match requirement(condition, partition) {
                Ok(requires) => records.push(ConditionalRecord { key: KeyHash::of(key), requires }),
                Err(reason) => refusal = Some(format!("record {} of the batch is refused: {reason}", records.len())),
            }
        });
        if let Some(message) = refusal {
            return Err(Invalid::new(ErrorCode::InvalidRecord, message));
        }
        match result {
            Ok(batch) if batch.len() <= rules.message_bytes_max => {
                // The copy has no spare capacity, which no budget would count.
                let batch = Bytes::copy_from_slice(&batch);
                Ok(Self { batch, is_converted: true, conditions: Conditions::Extracted(records), ..self })
            }
            Ok(_) | Err(BatchError::OverLimit { .. } | BatchError::TooLarge) => Err(too_large()),
            Err(error) => Err(Invalid::new(ErrorCode::InvalidRecord, error.to_string())),
        }
    }

    /// Gives the batch the topic's compression. As in Kafka, `max.message.bytes` applies to the result too.
    ///
    /// `cost_bytes` is taken from `budget_bytes`, and must cover what [`validate`] decompressed. If the budget is too
    /// small, the batch stays as it is.
    pub fn convert(self, rules: Rules, cost_bytes: usize, budget_bytes: &mut usize) -> Result<Self, Invalid> {
        let view = BatchView::new(self.batch.clone()).expect("a validated batch has a valid header");
        let Some((to, level)) = rules.compression.filter(|_| rules.converts(view.header())) else { return Ok(self) };
        let limit_bytes = if to == Compression::None { rules.message_bytes_max } else { usize::MAX };
        let Some(left) = budget_bytes.checked_sub(cost_bytes.min(limit_bytes)) else { return Ok(self) };
        *budget_bytes = left;
        match view.convert(to, level, limit_bytes) {
            // The copy has no spare capacity, which no budget would count.
            Ok(batch) if batch.len() <= rules.message_bytes_max => {
                Ok(Self { batch: Bytes::copy_from_slice(&batch), is_converted: true, ..self })
            }
            Ok(_) | Err(BatchError::OverLimit { .. } | BatchError::TooLarge) => {
                let max = rules.message_bytes_max;
                let message =
                    format!("with the topic's compression.type, the batch exceeds the {max} bytes that it allows");
                Err(Invalid::new(ErrorCode::MessageTooLarge, message))
            }
            Err(error) => Err(Invalid::new(ErrorCode::InvalidRecord, error.to_string())),
        }
    }
}

fn validate_records(view: &BatchView, rules: Rules, wall: Wall, budget_bytes: &mut usize) -> Result<Valid, Invalid> {
    let limit = *budget_bytes;
    let is_compressed = view.header().attributes.compression() != Ok(Compression::None);
    let mut left = limit;
    let mut newest = NO_TIMESTAMP;
    let mut has_conditions = false;
    let mut wrong = 0;
    let mut code = ErrorCode::InvalidRecord;
    let mut named = Vec::new();
    let result = view.validate_records(&mut left, |record| {
        newest = newest.max(record.timestamp);
        has_conditions |= record.has_condition;
        let Some((error, reason)) = rules.refuse(record, is_compressed, wall) else { return };
        wrong += 1;
        if error == ErrorCode::InvalidTimestamp {
            // As in Kafka, a timestamp error takes precedence.
            code = error;
        }
        if named.len() < rules.record_errors_max.max(1) {
            let batch_index_error_message = Some(reason.text());
            named.push(BatchIndexAndErrorMessage { batch_index: record.index, batch_index_error_message });
        }
    });
    *budget_bytes -= limit - left;
    match result {
        Ok(()) => {}
        // This error code makes producers split the batch, if they can.
        Err(error @ BatchError::OverLimit { .. }) => {
            return Err(Invalid::new(ErrorCode::MessageTooLarge, format!("{error}: send smaller batches")));
        }
        // The checksum is right, so sending it again would not help.
        Err(error) => {
            let message = format!("the batch does not hold the records that its header counts: {error}");
            return Err(Invalid::new(ErrorCode::InvalidRecord, message));
        }
    }
    let Some(BatchIndexAndErrorMessage { batch_index, batch_index_error_message: Some(reason) }) = named.first() else {
        return Ok(Valid {
            batch: view.bytes().clone(),
            max_timestamp: (newest != view.header().max_timestamp).then_some(newest),
            is_converted: false,
            conditions: if has_conditions { Conditions::InHeaders } else { Conditions::None },
        });
    };
    let count = view.header().record_count;
    let message = format!("{wrong} of {count} records cannot be taken. Record {batch_index}: {reason}");
    Err(Invalid { code, message, records: named })
}

/// Why a record is invalid. It is formatted only for the records that the response lists.
enum Reason {
    NoKey,
    TooLarge,
    TooNew { timestamp: i64, allowed_ms: i64 },
    TooOld { timestamp: i64, allowed_ms: i64 },
}

impl Reason {
    fn text(&self) -> Str {
        match self {
            Self::NoKey => Str::from_static("it has no key, and in a compacted topic every record needs one"),
            Self::TooLarge => Str::from_static("it is larger than max.decompressed.message.bytes"),
            Self::TooNew { timestamp, allowed_ms } => Str::from(format!(
                "its timestamp, {timestamp}, is ahead of the broker's clock by more than {allowed_ms} ms \
                 (message.timestamp.after.max.ms)"
            )),
            Self::TooOld { timestamp, allowed_ms } => Str::from(format!(
                "its timestamp, {timestamp}, is behind the broker's clock by more than {allowed_ms} ms \
                 (message.timestamp.before.max.ms)"
            )),
        }
    }
}

impl Rules {
    fn refuse(&self, record: RecordSummary, is_compressed: bool, wall: Wall) -> Option<(ErrorCode, Reason)> {
        if is_compressed && record.bytes > self.decompressed_bytes_max {
            return Some((ErrorCode::InvalidRecord, Reason::TooLarge));
        }
        if self.needs_keys && !record.has_key {
            return Some((ErrorCode::InvalidRecord, Reason::NoKey));
        }
        let timestamp = record.timestamp;
        if self.log_append_time || timestamp == NO_TIMESTAMP {
            return None;
        }
        let (after, before) = (self.timestamp_after_max_ms, self.timestamp_before_max_ms);
        let reason = if timestamp.saturating_sub(wall.0) > after {
            Reason::TooNew { timestamp, allowed_ms: after }
        } else if wall.0.saturating_sub(timestamp) > before {
            Reason::TooOld { timestamp, allowed_ms: before }
        } else {
            return None;
        };
        Some((ErrorCode::InvalidTimestamp, reason))
    }
}

impl Invalid {
    /// Whether the same batch may have been valid under an earlier configuration, or at an earlier time.
    pub fn depends_on_rules(&self) -> bool {
        self.code == ErrorCode::MessageTooLarge || !self.records.is_empty()
    }

    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), records: Vec::new() }
    }
}

/// Clients retry on CORRUPT_MESSAGE, so only batches that may have been damaged in transit get that code.
fn refuse_header(error: &BatchError, records: &[u8]) -> Invalid {
    let is_whole = || records.len() > 21 && crc::of(&records[21..]).to_be_bytes() == records[17..21];
    let code = match error {
        BatchError::UnsupportedMagic { .. } | BatchError::TrailingBytes { .. } | BatchError::Truncated { .. } => {
            ErrorCode::InvalidRecord
        }
        _ if !is_whole() => ErrorCode::CorruptMessage,
        BatchError::UnknownCompression { .. } => ErrorCode::UnsupportedCompressionType,
        _ => ErrorCode::InvalidRecord,
    };
    Invalid::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use kauri_protocol::records::{BatchBuilder, Producer};

    use super::*;

    const RULES: Rules = Rules {
        compression: None,
        record_errors_max: RECORD_ERRORS_MAX,
        message_bytes_max: 1000,
        decompressed_bytes_max: usize::MAX,
        log_append_time: false,
        timestamp_before_max_ms: 5_000,
        timestamp_after_max_ms: 1_000,
        needs_keys: false,
    };
    const NOW: Wall = Wall(10_000);
    /// The decompression budget of a batch.
    const LIMIT: usize = 1 << 20;

    fn batch(compression: Compression, producer: Producer, timestamp: i64) -> Vec<u8> {
        let mut builder = BatchBuilder::new(compression);
        builder.append(timestamp, None, Some(&Bytes::from_static(b"value")), &[]).unwrap();
        builder.build(producer).unwrap().to_vec()
    }

    fn plain() -> Vec<u8> {
        batch(Compression::None, Producer::default(), NOW.0)
    }

    /// A batch of records with these timestamps, with a key where `keyed` says so.
    fn stamped(compression: Compression, timestamps: &[i64], keyed: impl Fn(usize) -> bool) -> Vec<u8> {
        let mut builder = BatchBuilder::new(compression);
        for (index, timestamp) in timestamps.iter().enumerate() {
            let key = keyed(index).then_some(&b"key"[..]);
            builder.append(*timestamp, key, Some(b"some value, some value"), &[]).unwrap();
        }
        builder.build(Producer::default()).unwrap().to_vec()
    }

    /// Applies `change`, then corrects the batch's length and checksum.
    fn forged(mut bytes: Vec<u8>, change: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        change(&mut bytes);
        let length = (bytes.len() - 12) as u32;
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        let crc = crc32c::crc32c(&bytes[21..]);
        bytes[17..21].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    #[test]
    fn a_wrong_record_count_is_refused() {
        for compression in Compression::ALL {
            let lying =
                |change: fn(&mut Vec<u8>)| check(forged(stamped(compression, &[NOW.0; 3], |_| true), change), 11);
            let more = |bytes: &mut Vec<u8>| (bytes[26], bytes[60]) = (1, 2);
            let fewer = |bytes: &mut Vec<u8>| (bytes[26], bytes[60]) = (3, 4);
            assert_eq!(lying(|_| {}), None);
            assert_eq!(lying(more), Some(ErrorCode::InvalidRecord), "{compression}: more records than counted");
            assert_eq!(lying(fewer), Some(ErrorCode::InvalidRecord), "{compression}: fewer records than counted");
        }
        let beyond = forged(stamped(Compression::None, &[NOW.0; 3], |_| true), |bytes| bytes[61] = 200);
        assert_eq!(check(beyond, 11), Some(ErrorCode::InvalidRecord), "a record length beyond the batch is rejected");
        let beyond = forged(plain(), |bytes| bytes[57] = 0x7f);
        assert_eq!(check(beyond, 11), Some(ErrorCode::InvalidRecord), "a count beyond the batch is not retriable");
    }

    #[test]
    fn the_largest_timestamp_is_that_of_the_records() {
        for compression in Compression::ALL {
            let found = |largest: i64| {
                let bytes = stamped(compression, &[NOW.0, NOW.0 + 700, NOW.0 + 300], |_| true);
                let bytes = Bytes::from(forged(bytes, |bytes| bytes[35..43].copy_from_slice(&largest.to_be_bytes())));
                let valid = validate(bytes.clone(), 11, RULES, NOW, &mut LIMIT.clone()).unwrap();
                assert_eq!(valid.batch.as_ptr(), bytes.as_ptr(), "nothing is copied");
                valid.max_timestamp
            };
            assert_eq!(found(NOW.0 + 700), None);
            for wrong in [-1, 0, NOW.0, i64::MAX] {
                assert_eq!(found(wrong), Some(NOW.0 + 700), "{compression}");
            }
        }
        let none = Bytes::from(stamped(Compression::None, &[-1, -1], |_| true));
        let valid = validate(none, 11, RULES, Wall(1_000_000), &mut LIMIT.clone()).unwrap();
        assert_eq!(valid.max_timestamp, None, "records without a timestamp are not old");
    }

    #[test]
    fn a_refusal_names_the_records() {
        let refused = |rules: Rules, batch: Vec<u8>| {
            let invalid = validate(batch.into(), 11, rules, NOW, &mut LIMIT.clone()).unwrap_err();
            let indexes: Vec<_> = invalid.records.iter().map(|record| record.batch_index).collect();
            (invalid.code, indexes, invalid.message)
        };
        let compacted = Rules { needs_keys: true, ..RULES };
        for compression in Compression::ALL {
            let (code, records, message) =
                refused(compacted, stamped(compression, &[NOW.0; 4], |index| index % 2 == 0));
            assert_eq!((code, &records[..]), (ErrorCode::InvalidRecord, &[1, 3][..]), "{compression}");
            assert!(message.starts_with("2 of 4 records cannot be taken. Record 1: it has no key"), "{message}");
            let times = [NOW.0, NOW.0 + 1001, NOW.0, NOW.0 - 5001, -1];
            let (code, records, _) = refused(RULES, stamped(compression, &times, |_| false));
            assert_eq!((code, &records[..]), (ErrorCode::InvalidTimestamp, &[1, 3][..]), "{compression}");
        }
        let (code, records, _) = refused(compacted, stamped(Compression::Lz4, &[NOW.0, 0], |index| index == 1));
        assert_eq!((code, &records[..]), (ErrorCode::InvalidTimestamp, &[0, 1][..]), "one error per invalid record");
        let many = vec![NOW.0; RECORD_ERRORS_MAX + 5];
        let large = Rules { message_bytes_max: usize::MAX, ..compacted };
        let (_, records, message) = refused(large, stamped(Compression::Zstd, &many, |_| false));
        assert_eq!(records.len(), RECORD_ERRORS_MAX);
        assert!(message.starts_with("1005 of 1005"), "{message}");
    }

    #[test]
    fn decompression_stops_at_the_budget() {
        for compression in Compression::ALL.into_iter().skip(1) {
            let mut builder = BatchBuilder::new(compression);
            builder.append(NOW.0, None, Some(&vec![0; 8 * LIMIT]), &[]).unwrap();
            let batch = builder.build(Producer::default()).unwrap();
            let rules = Rules { message_bytes_max: usize::MAX, ..RULES };
            let mut left = LIMIT;
            let invalid = validate(batch.clone(), 11, rules, NOW, &mut left).unwrap_err();
            // The Java producer splits the batch on this error.
            assert_eq!(invalid.code, ErrorCode::MessageTooLarge, "{compression}");
            assert!(left < LIMIT / 8, "{compression}: decompression uses the budget, {left} bytes are left");
            let mut left = 9 * LIMIT;
            validate(batch, 11, rules, NOW, &mut left).unwrap();
            assert!((LIMIT - 100..LIMIT).contains(&left), "{compression}: unexpected remaining budget of {left} bytes");
        }
    }

    fn check(bytes: Vec<u8>, version: i16) -> Option<ErrorCode> {
        validate(Bytes::from(bytes), version, RULES, NOW, &mut LIMIT.clone()).err().map(|invalid| invalid.code)
    }

    #[test]
    fn valid_batches_are_accepted() {
        assert_eq!(check(plain(), 3), None);
        assert_eq!(check(batch(Compression::Zstd, Producer { id: 1, epoch: 0, base_sequence: 0 }, NOW.0), 7), None);
    }

    #[test]
    fn malformed_compressed_data_is_not_retriable() {
        let check = |bytes: Vec<u8>| {
            let rules = Rules { needs_keys: true, ..RULES };
            validate(Bytes::from(bytes), 11, rules, NOW, &mut LIMIT.clone()).err().map(|invalid| invalid.code)
        };
        let mut builder = BatchBuilder::new(Compression::Gzip);
        builder.append(NOW.0, Some(&Bytes::from_static(b"key")), Some(&Bytes::from_static(b"value")), &[]).unwrap();
        let mut bytes = builder.build(Producer::default()).unwrap().to_vec();
        assert_eq!(check(bytes.clone()), None);
        assert_eq!(
            check(batch(Compression::Gzip, Producer::default(), NOW.0)),
            Some(ErrorCode::InvalidRecord),
            "a compacted topic rejects a record without a key"
        );
        // Invalid gzip with a valid checksum: a retry would send the same bytes, so the error must not be retriable.
        bytes = forged(bytes, |bytes| bytes[61..].fill(0));
        assert_eq!(check(bytes), Some(ErrorCode::InvalidRecord));
    }

    #[test]
    fn each_fault_has_its_code() {
        let with = |change: fn(&mut Vec<u8>)| {
            let mut bytes = plain();
            change(&mut bytes);
            check(bytes, 11)
        };
        assert_eq!(with(Vec::clear), Some(ErrorCode::InvalidRecord));
        assert_eq!(with(|b| b.truncate(70)), Some(ErrorCode::InvalidRecord));
        assert_eq!(with(|b| b.extend(plain())), Some(ErrorCode::InvalidRecord), "a second batch is rejected");
        assert_eq!(with(|b| b[16] = 1), Some(ErrorCode::InvalidRecord), "record format v1 is rejected");
        assert_eq!(with(|b| *b.last_mut().unwrap() ^= 1), Some(ErrorCode::CorruptMessage));
        assert_eq!(with(|b| b[57] = 0x7f), Some(ErrorCode::CorruptMessage), "a corrupt count fails the checksum");
        assert_eq!(check(vec![0; 2000], 11), Some(ErrorCode::InvalidRecord));
        assert_eq!(
            check(batch(Compression::Zstd, Producer::default(), NOW.0), 6),
            Some(ErrorCode::UnsupportedCompressionType)
        );
        assert_eq!(
            check(batch(Compression::None, Producer::default(), NOW.0 + 1001), 11),
            Some(ErrorCode::InvalidTimestamp)
        );
        assert_eq!(
            check(batch(Compression::None, Producer::default(), NOW.0 - 5001), 11),
            Some(ErrorCode::InvalidTimestamp)
        );
        let half = Producer { id: 1, epoch: -1, base_sequence: -1 };
        assert_eq!(check(batch(Compression::None, half, NOW.0), 11), Some(ErrorCode::InvalidRecord));
    }
}
