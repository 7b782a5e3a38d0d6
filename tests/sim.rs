//! Deterministic simulation of a single node on in-memory storage, in virtual time.
//!
//! A seed schedules producers, readers, consumer groups, admin operations and clock ticks, and injects power losses,
//! process kills and I/O errors. Invariants are checked after every step. A failure prints the seed, the step and the
//! end of the trace. The same seed reproduces the run exactly.
//!
//! - `SIM_SEEDS=2000` runs that many seeds, starting at `SIM_FIRST` (default 0).
//! - `SIM_SEED=17` runs only that seed.
//! - `SIM_TRACE=1` prints the trace during the run.
//! - With `RUSTFLAGS="--cfg mutants"`, `MUTANT` enables one of the bugs in `src/mutants.rs`, which the simulator must
//!   detect.

#[path = "sim/mod.rs"]
mod sim;

use std::time::Instant;

fn env_u64(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} must be a number, got {text:?}")))
}

const DEFAULT_SEED_COUNT: u64 = sim::MIN_SEEDS_FOR_COMMON_EVENTS;

#[test]
fn invariants_hold_under_faults() {
    let (first, count) = match env_u64("SIM_SEED") {
        Some(seed) => (seed, 1),
        None => (env_u64("SIM_FIRST").unwrap_or(0), env_u64("SIM_SEEDS").unwrap_or(DEFAULT_SEED_COUNT)),
    };
    let seeds = first..first + count;
    let (start, mut counters) = (Instant::now(), sim::Counters::default());
    for seed in seeds {
        counters.merge(&sim::run(seed).counters);
    }
    let seconds = start.elapsed().as_secs_f64();
    println!("{count} seeds in {seconds:.1} s\n{counters}");
    counters.assert_coverage(count);
}

#[test]
fn same_seed_produces_same_trace() {
    if env_u64("SIM_SEED").is_some() {
        return;
    }
    for seed in 1_000_000..1_000_004 {
        let (first, second) = (sim::run(seed), sim::run(seed));
        let divergence = first.lines.iter().zip(&second.lines).find(|(first, second)| first != second);
        assert!(divergence.is_none(), "seed {seed} is not deterministic: {divergence:#?}");
        assert_eq!(first.lines.len(), second.lines.len(), "seed {seed} is not deterministic");
    }
}
