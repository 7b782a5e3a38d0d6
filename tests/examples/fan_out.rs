//! Tests the `fan_out` example, which runs on a manual clock.

use crate::programs::fan_out::{GROUPS, Simulation};

#[test]
fn stopped_group_catches_up_in_a_fifth_of_the_outage() {
    let directory = tempfile::tempdir().unwrap();
    let mut simulation = Simulation::start(directory.path()).unwrap();
    let catch_up = simulation.run_outage().unwrap();

    // The loader consumes at six times the produce rate, so its backlog shrinks at five times that rate.
    assert!((0.19..=0.21).contains(&catch_up), "catching up took {catch_up:.3} of the outage");
    simulation.check_deliveries().unwrap();
    for group in GROUPS {
        assert_eq!(simulation.log.lag(group).unwrap().total.records, 0, "{group}");
    }
}
