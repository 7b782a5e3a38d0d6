//! Calls whose cost could grow with the number of topics, partitions or concurrent callers.

use std::convert::identity;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::cpu_seconds;
use support::nodes::{Nodes, TOPIC, send_keyed, topic_config};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, Offset, Record};

use super::Measures;
use crate::delays::syncs;
use crate::resources::raise_descriptor_limit;

const PARTITIONS: u32 = 200;
const VALUE: [u8; 200] = [7; 200];

/// Compares the CPU time of the first and the last calls that create 3,000 topics in a standalone log.
pub(super) fn topics() -> Result<Measures> {
    const TOPICS: u32 = 3_000;
    const SAMPLE: u32 = 200;
    raise_descriptor_limit()?;
    let nodes = Nodes::start(1, identity)?;
    let log = &nodes.logs[0];
    let config = topic_config()?;
    let create = |number: u32| log.create_topic(&format!("topic-{number}"), config.clone()).map(drop);
    let delete = |number: u32| log.delete_topic(&format!("topic-{number}"));
    let cpu_millis = |first: u32, call: &dyn Fn(u32) -> taffrail::Result<()>| -> Result<f64> {
        let before = cpu_seconds();
        (first..first + SAMPLE).try_for_each(call)?;
        Ok((cpu_seconds() - before) * 1e3 / f64::from(SAMPLE))
    };
    let first_creation = cpu_millis(0, &create)?;
    let first_deletion = cpu_millis(0, &delete)?;
    (SAMPLE..SAMPLE + TOPICS).try_for_each(create)?;
    Ok(vec![
        ("CPU ms to create one of the first", first_creation),
        ("CPU ms to create one more", cpu_millis(SAMPLE + TOPICS, &create)?),
        ("CPU ms to delete one of the first", first_deletion),
        ("CPU ms to delete one of the last", cpu_millis(SAMPLE + TOPICS, &delete)?),
    ])
}

/// Starts 60,000 commits of one group at once in a cluster, while another group commits one offset at a time.
pub(super) fn concurrent_commits() -> Result<Measures> {
    const COMMITS: u32 = 60_000;
    let nodes = Nodes::with_topic(3, topic_config()?)?;
    let log = &nodes.logs[0];
    send_keyed(&log.producer().open()?, 1, &VALUE)?;
    let commit_other = || log.commit_offset("other", (TOPIC, 0), Offset(1));
    commit_other()?;
    let records_before = offset_records(log)?;

    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build()?;
    let started = Instant::now();
    let spawn = |log: Log| runtime.spawn(async move { log.commit_offset_async("group", (TOPIC, 0), Offset(1)).await });
    let commits: Vec<_> = (0..COMMITS).map(|_| spawn(log.clone())).collect();
    let mut longest_wait = Duration::ZERO;
    let mut other_commits = 0;
    while !commits.iter().rev().all(tokio::task::JoinHandle::is_finished) {
        let called_at = Instant::now();
        // A commit that times out has waited too.
        other_commits += u64::from(commit_other().is_ok());
        longest_wait = longest_wait.max(called_at.elapsed());
    }
    let seconds = started.elapsed().as_secs_f64();
    let failures =
        commits.into_iter().map(|commit| runtime.block_on(commit)).filter(|result| !matches!(result, Ok(Ok(()))));
    Ok(vec![
        ("Failed commits", failures.count() as f64),
        ("Records per commit", (offset_records(log)? - records_before - other_commits) as f64 / f64::from(COMMITS)),
        ("Seconds", seconds),
        ("Longest commit of another group, ms", longest_wait.as_secs_f64() * 1e3),
    ])
}

/// Returns the number of records that were ever written to the offsets topic.
fn offset_records(log: &Log) -> Result<u64> {
    const OFFSETS_TOPIC: &str = "__consumer_offsets";
    let partitions = log.describe_topic(OFFSETS_TOPIC)?.config.get_partitions();
    (0..partitions).map(|index| Ok(log.raw_partition(OFFSETS_TOPIC, index)?.log_end_offset().0)).sum()
}

/// Sends 100 keyed records at a time to 200 partitions, and ends each step with a commit or with a flush.
pub(super) fn transactions(node_count: u32) -> Result<Measures> {
    const RECORDS: u64 = 100;
    let nodes = Nodes::with_topic(node_count, topic_config()?.partitions(PARTITIONS))?;
    let mut transactional = nodes.logs[0].transactional_producer("bench").open()?;
    let mut commit = |first_key: u64| -> Result<()> {
        let transaction = transactional.begin()?;
        for key in first_key..first_key + RECORDS {
            let _ = transaction.send(TOPIC, Record::new(&VALUE).key(&key.to_be_bytes()))?;
        }
        transaction.commit()?;
        Ok(())
    };
    let mut producer = nodes.logs[0].producer().open()?;
    let mut flush = |first_key: u64| -> Result<()> {
        for key in first_key..first_key + RECORDS {
            let _ = producer.send(TOPIC, Record::new(&VALUE).key(&key.to_be_bytes()))?;
        }
        Ok(producer.flush()?)
    };
    let rate = |step: &mut dyn FnMut(u64) -> Result<()>| -> Result<f64> {
        // The first use of each partition creates files.
        (0..20).try_for_each(|index| step(index * RECORDS))?;
        let started = Instant::now();
        let mut records = 0;
        while started.elapsed() < Duration::from_secs(2) {
            step(records)?;
            records += RECORDS;
        }
        Ok(records as f64 / started.elapsed().as_secs_f64())
    };
    Ok(vec![("Records/s in transactions", rate(&mut commit)?), ("Records/s with a flush instead", rate(&mut flush)?)])
}

/// Closes a standalone log after a burst of 20 MB.
pub(super) fn close() -> Result<Measures> {
    let nodes = Nodes::with_topic(1, topic_config()?.partitions(PARTITIONS))?;
    send_keyed(&nodes.logs[0].producer().open()?, 100_000, &VALUE)?;
    let before = syncs::count();
    nodes.close()?;
    Ok(vec![("Syncs per partition", (syncs::count() - before) as f64 / f64::from(PARTITIONS))])
}
