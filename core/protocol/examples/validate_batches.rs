//! Measures the cost of validating a produced batch: the checksum alone, and all records.
//!
//!     cargo run --release -p kauri-protocol --example validate_batches

#![allow(clippy::disallowed_methods, reason = "it measures time, and is no part of the library")]

use std::time::{Duration, Instant};

use kauri_protocol::records::{BatchBuilder, BatchView, Compression, NO_PRODUCER};

fn main() {
    println!("record     batch  codec    packed    checksum         all    per record   records' bytes");
    for record_bytes in [100, 1024] {
        // The default batch sizes of Java's producer and of librdkafka.
        for batch_bytes in [16 << 10, 1 << 20] {
            for compression in Compression::ALL {
                measure(record_bytes, batch_bytes, compression);
            }
        }
    }
}

fn measure(record_bytes: usize, batch_bytes: usize, compression: Compression) {
    let records = batch_bytes / record_bytes;
    let mut builder = BatchBuilder::new(compression);
    let mut random = 1u64;
    for record in 0..records {
        let value = event(record_bytes, &mut random);
        builder.append(record as i64 / 10, Some(&record.to_be_bytes()), Some(&value), &[]).expect("the records fit");
    }
    let unpacked = builder.len();
    let batch =
        BatchView::new(builder.build(NO_PRODUCER).expect("the records fit")).expect("a newly built batch is valid");
    let checksum = time_of(&|| batch.validate_crc().expect("a newly built batch is valid"));
    let all = time_of(&|| {
        batch.validate_crc().expect("a newly built batch is valid");
        let mut newest = -1;
        batch
            .validate_records(&mut usize::MAX.clone(), |record| newest = newest.max(record.timestamp))
            .expect("a newly built batch is valid");
        assert!(newest >= 0);
    });
    println!(
        "{record_bytes:4} B  {:4} KiB  {:6}  {:4.1} to 1  {:7.1} us  {:7.1} us  {:8.1} ns  {:9.0} MB/s",
        batch_bytes >> 10,
        compression.name(),
        unpacked as f64 / batch.bytes().len() as f64,
        checksum.as_secs_f64() * 1e6,
        all.as_secs_f64() * 1e6,
        all.as_secs_f64() * 1e9 / records as f64,
        unpacked as f64 / all.as_secs_f64() / 1e6,
    );
}

/// The lowest of several mean times, to reduce noise from other processes.
fn time_of(work: &dyn Fn()) -> Duration {
    work();
    let mean = || {
        let (start, mut rounds) = (Instant::now(), 0);
        while start.elapsed() < Duration::from_millis(20) {
            work();
            rounds += 1;
        }
        start.elapsed() / rounds
    };
    (0..15).map(|_| mean()).min().expect("there are 15 measurements")
}

/// Text as applications log it: words that repeat and numbers that do not.
fn event(bytes: usize, random: &mut u64) -> Vec<u8> {
    const WORDS: [&str; 8] = ["user", "order", "created", "payment", "region", "eu-west", "status", "amount"];
    let mut text = String::new();
    while text.len() < bytes {
        *random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let number = *random >> 40;
        text.push_str(&format!("\"{}\":\"{number}\",", WORDS[(number % 8) as usize]));
    }
    text.truncate(bytes);
    text.into_bytes()
}
