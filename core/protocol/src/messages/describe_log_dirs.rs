//! DescribeLogDirs (35): the disk usage of a broker's partitions (KIP-113).

use crate::error::ErrorCode;
use crate::wire::Str;

message! {
    DescribeLogDirs request -> DescribeLogDirsResponse
    pub struct DescribeLogDirsRequest {
        /// `None` requests all topics.
        topics: Option<Vec<DescribableLogDirTopic>> [0..],
    }
}

structure! {
    pub struct DescribableLogDirTopic {
        topic: Str [0..],
        partitions: Vec<i32> [0..],
    }
}

message! {
    DescribeLogDirs response
    pub struct DescribeLogDirsResponse {
        throttle_time_ms: i32 [0..],
        error_code: ErrorCode [3.., ignorable],
        results: Vec<DescribeLogDirsResult> [0..],
    }
}

structure! {
    pub struct DescribeLogDirsResult {
        error_code: ErrorCode [0..],
        log_dir: Str [0..],
        topics: Vec<DescribeLogDirsTopic> [0..],
        /// The size of the file system; -1 if unknown.
        total_bytes: i64 [4.., ignorable] = -1,
        usable_bytes: i64 [4.., ignorable] = -1,
        /// The directory gets no new partitions (KIP-1066).
        is_cordoned: bool [5.., ignorable],
    }
}

structure! {
    pub struct DescribeLogDirsTopic {
        name: Str [0..],
        partitions: Vec<DescribeLogDirsPartition> [0..],
    }
}

structure! {
    pub struct DescribeLogDirsPartition {
        partition_index: i32 [0..],
        partition_size: i64 [0..],
        /// How far the log's end lags behind the high watermark.
        offset_lag: i64 [0..],
        /// Whether the log will replace that of another directory.
        is_future_key: bool [0..],
    }
}
