//! Tests that the unused capacity of a `BatchBuilder` does not become resident memory.
#![cfg(target_os = "linux")]

use taffrail::{BatchBuilder, Record};

use crate::support::child::isolated;

fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    let kib = line.split_whitespace().nth(1).and_then(|number| number.parse::<usize>().ok());
    kib.unwrap() << 10
}

#[test]
fn unused_batch_capacity_is_not_resident() {
    isolated(|| {
        let before = resident_bytes();
        let mut builder = BatchBuilder::with_capacity(1 << 30);
        builder.push(&Record::new("a")).unwrap();
        assert_eq!(builder.encode().unwrap().len(), builder.size_bytes());
        let growth = resident_bytes().saturating_sub(before);
        assert!(growth < 16 << 20, "{growth} bytes");
    });
}
