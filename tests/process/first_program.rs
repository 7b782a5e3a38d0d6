use std::time::Duration;
use taffrail::{Log, Record, Retention, TopicConfig};

fn run() -> taffrail::Result<()> {
    let log = Log::open("./data")?;
    let one_week = Retention::forever().age(Duration::from_hours(7 * 24)); // Without a limit, records stay.
    log.ensure_topic("orders", TopicConfig::new().partitions(4).retention(one_week))?;
    let producer = log.producer().open()?;
    producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;

    let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    // Returns as soon as there are records. On a new cluster, joining the group can take a few seconds.
    for record in &consumer.poll(Duration::from_secs(30))? {
        println!("{} {:?}", record.offset(), record.value_str());
    }
    consumer.commit()?; // The next run continues from here.
    log.close()
}

fn main() {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        std::process::exit(1);
    }
}
