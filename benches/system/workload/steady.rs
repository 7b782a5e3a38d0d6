//! Measures a few seconds of the main workload. The rate of a row is that of its slowest client. An unlimited rate is
//! compared with a raw loop that writes each event once, to as many files.

use std::convert::identity;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::nodes::{TOPIC, send_to_each};
use support::raw::{BATCH_BYTES, buffered_files, write_buffer};
use taffrail::{Consumer, TopicConfig};

use super::driver::{Driver, Ending, Load, Rate, join, send_timed};
use super::recorder::Latencies;
use super::{EVENT_BYTES, Layouts};
use crate::deployment::{Deployment, Setup};
use crate::page_cache::touch_free_memory;

const WARM_UP: Duration = Duration::from_secs(1);
/// An estimate of the most that three replicas write together.
const MAX_BYTES_PER_SECOND: u64 = 1_700_000_000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    layouts: Layouts,
    /// Events per second
    #[arg(long = "rate", value_delimiter = ',', default_value = "1000,10000,unlimited")]
    rates: Vec<Rate>,
    /// Each has one consumer [default: 1, and also 4 for an unlimited rate on 200 partitions]
    #[arg(long, value_delimiter = ',')]
    groups: Option<Vec<usize>>,
    /// The measured time of each row, after one second of warm-up
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let duration = WARM_UP + Duration::try_from_secs_f64(arguments.seconds)?;
    println!(
        "| Setup | Rate | Partitions | Groups | Events/s | p50 ms | p99 ms | Cores | CPU µs/event | Of raw loop |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for &setup in &arguments.layouts.setups {
        for &rate in &arguments.rates {
            for &partitions in &arguments.layouts.partitions {
                let default: &[_] = if rate == Rate::Unlimited && partitions == 200 { &[1, 4] } else { &[1] };
                for &groups in arguments.groups.as_deref().unwrap_or(default) {
                    run_row(setup, Load { rate, partitions, duration }, groups)?;
                }
            }
        }
    }
    Ok(())
}

fn run_row(setup: Setup, load: Load, groups: usize) -> Result<()> {
    let mut deployment = Deployment::start(setup, identity)?;
    let (events, latencies, cores) = measure(&mut deployment, load, groups)?;
    deployment.stop()?;

    let Load { rate, partitions, .. } = load;
    let mut ratio = String::new();
    if rate == Rate::Unlimited {
        let raw = raw_events_per_second(partitions)?;
        ratio = format!("{:.2} of {raw:.0}", events / raw);
    }
    let [p50, p99] = [50.0, 99.0].map(|percentile| latencies.millis(percentile));
    let cost = cores * 1e6 / events;
    print!("| {setup} | {rate} | {partitions} | {groups} ");
    println!("| {events:.0} | {p50:.2} | {p99:.2} | {cores:.2} | {cost:.1} | {ratio} |");
    Ok(())
}

/// Returns the events per second, their latencies, and the cores in use.
fn measure(deployment: &mut Deployment, load: Load, groups: usize) -> Result<(f64, Latencies, f64)> {
    let nodes = &deployment.nodes;
    nodes.logs[0].create_topic(TOPIC, TopicConfig::new().partitions(load.partitions))?;
    let producer = nodes.logs[0].producer().open()?;
    send_to_each(&producer, load.partitions, b"first")?;
    let open_group = |group| load.open_group(nodes.for_client(group), &format!("group-{group}"));
    let mut consumers = (1..=groups).map(open_group).collect::<Result<Vec<_>>>()?;
    // The host pauses the machine when it takes unused memory back, which would dominate a paced row's latency.
    if load.rate == Rate::Unlimited {
        touch_free_memory(MAX_BYTES_PER_SECOND * load.duration.as_secs())?;
    }

    let measured = WARM_UP..load.duration;
    let measured_time = load.duration.saturating_sub(WARM_UP);
    let driver = Driver::start(load);
    let produce = || -> Result<u32> {
        let mut events = 0;
        driver.produce(&producer, Ending::CatchUp, |value, send_time, now| {
            events += u32::from(measured.contains(&now));
            send_timed(&producer, value, send_time)
        })?;
        Ok(events)
    };
    let consume = |consumer: &mut Consumer| -> Result<(u32, Latencies)> {
        let mut events = 0;
        let mut latencies = Latencies::default();
        driver.consume(consumer, |send_time, now| {
            events += u32::from(measured.contains(&now));
            if measured.contains(&send_time) {
                latencies.record(send_time, now);
            }
        })?;
        Ok((events, latencies))
    };
    thread::scope(|scope| {
        let sender = scope.spawn(produce);
        let receivers: Vec<_> = consumers.iter_mut().map(|consumer| scope.spawn(|| consume(consumer))).collect();
        thread::sleep(WARM_UP);
        let cpu_before = deployment.cpu_seconds()?;
        let measured_from = Instant::now();
        thread::sleep(measured_time);
        let cores = (deployment.cpu_seconds()? - cpu_before) / measured_from.elapsed().as_secs_f64();

        let mut events = join(sender)?;
        let mut all_latencies = Latencies::default();
        for receiver in receivers {
            let (count, latencies) = join(receiver)?;
            events = events.min(count);
            all_latencies.0 += latencies.0;
        }
        Ok((f64::from(events) / measured_time.as_secs_f64(), all_latencies, cores))
    })
}

/// The raw loop: one thread that buffers events per file, and checksums and writes each full buffer.
fn raw_events_per_second(file_count: u32) -> Result<f64> {
    const EVENTS: usize = 1 << 20;
    let directory = tempfile::tempdir()?;
    let mut files = buffered_files(directory.path(), file_count as usize, BATCH_BYTES)?;
    let mut random = fastrand::Rng::with_seed(1);
    let mut event = [0; EVENT_BYTES];
    random.fill(&mut event);

    touch_free_memory((2 * EVENTS * EVENT_BYTES) as u64)?;
    let started = Instant::now();
    for _ in 0..EVENTS {
        let index = random.usize(..files.len());
        let (file, buffer) = &mut files[index];
        buffer.extend_from_slice(&event);
        if buffer.len() >= BATCH_BYTES {
            write_buffer(file, buffer)?;
        }
    }
    for (file, buffer) in &mut files {
        write_buffer(file, buffer)?;
    }
    Ok(EVENTS as f64 / started.elapsed().as_secs_f64())
}
