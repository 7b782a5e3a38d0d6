//! Measures `taffrail serve` with busy and idle connections. Needs Linux, and a hard limit of 20,000 open files.
//!
//! Each busy connection produces one batch at a time to the same partition, with `acks=all`. Each idle one has sent one
//! request. A row shows the round with the median rate.

mod server;

use std::net::TcpStream;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::percentile;

use self::server::{Server, call, produce_request};

const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_millis(500);

struct Row {
    busy: usize,
    idle: usize,
    value_bytes: usize,
    durability: &'static str,
}

const SINGLE: Row = Row { busy: 1, idle: 0, value_bytes: 100, durability: "os" };
const ROWS: [Row; 8] = [
    SINGLE,
    Row { busy: 8, ..SINGLE },
    Row { busy: 200, ..SINGLE },
    Row { value_bytes: 256 << 10, ..SINGLE },
    Row { durability: "sync", ..SINGLE },
    Row { busy: 24, durability: "sync", ..SINGLE },
    Row { busy: 200, durability: "sync", ..SINGLE },
    Row { idle: 10_000, ..SINGLE },
];

struct Round {
    latencies: Vec<Duration>,
    /// The number of idle connections that the server accepted.
    idle: usize,
    threads: f64,
    memory_kib: f64,
}

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The `taffrail` executables to alternate between, relative to the repository
    #[arg(required = true)]
    programs: Vec<String>,
}

pub(crate) fn run(Arguments { programs }: &Arguments) -> Result<()> {
    crate::resources::raise_descriptor_limit()?;
    println!("| Build | Busy | Idle | Bytes | Durability | Requests/s | p50, µs | p99, µs | Threads | Memory, MiB |");
    println!("|--:|--:|--:|--:|---|--:|--:|--:|--:|--:|");
    for row in &ROWS {
        let mut results: Vec<_> = programs.iter().map(|_| Vec::new()).collect();
        for _ in 0..ROUNDS {
            for (program, rounds) in programs.iter().zip(&mut results) {
                rounds.push(measure(program, row)?);
            }
        }
        for (build, mut rounds) in (1..).zip(results) {
            rounds.sort_by_key(|round| round.latencies.len());
            print_row(build, row, &mut rounds[ROUNDS / 2]);
        }
    }
    Ok(())
}

fn print_row(build: u32, row: &Row, round: &mut Round) {
    let Row { busy, value_bytes, durability, .. } = row;
    let Round { latencies, idle, threads, memory_kib } = round;
    let rate = latencies.len() as u128 * 1000 / ROUND_TIME.as_millis();
    let [p50, p99] = [50, 99].map(|percent| percentile(latencies, percent).as_micros());
    let mib = (*memory_kib / 1024.0).floor();
    println!(
        "| {build} | {busy} | {idle} | {value_bytes} | {durability} | {rate} | {p50} | {p99} | {threads} | {mib} |"
    );
}

fn measure(program: &str, row: &Row) -> Result<Round> {
    let server = Server::start(program, row.durability)?;
    let busy = (0..row.busy).map(|_| server.connect()).collect::<Result<Vec<_>>>()?;
    let idle: Vec<_> = (0..row.idle).map_while(|_| server.connect().ok()).collect();
    let request = &produce_request(row.value_bytes)?;
    // Leave time to start the threads.
    let start = Instant::now() + Duration::from_millis(100);
    let mut latencies = Vec::new();
    thread::scope(|scope| -> Result<()> {
        let clients: Vec<_> = busy.iter().map(|socket| scope.spawn(move || produce(socket, request, start))).collect();
        for client in clients {
            latencies.extend(client.join().expect("the client should not panic")?);
        }
        Ok(())
    })?;
    Ok(Round { latencies, idle: idle.len(), threads: server.status("Threads:"), memory_kib: server.status("RssAnon:") })
}

/// Repeats `request` for one round, and returns the latencies.
fn produce(socket: &TcpStream, request: &[u8], start: Instant) -> Result<Vec<Duration>> {
    thread::sleep(start.saturating_duration_since(Instant::now()));
    let mut latencies = Vec::new();
    while start.elapsed() < ROUND_TIME {
        let sent_at = Instant::now();
        let response = call(socket, request)?;
        latencies.push(sent_at.elapsed());
        server::check_produce_response(&response)?;
    }
    Ok(latencies)
}
