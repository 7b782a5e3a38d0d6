//! Writes and reads a record on one partition, and then idles until it is killed.

use taffrail::{BatchBuilder, Partition, PartitionConfig, Record};

fn main() -> taffrail::Result<()> {
    let partition = Partition::open("data", PartitionConfig::new())?;
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("placed"))?;
    partition.append(&mut batch)?.wait()?;
    for record in partition.range(..) {
        record?;
    }
    println!("ready");
    loop {
        partition.maintain()?;
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
}
