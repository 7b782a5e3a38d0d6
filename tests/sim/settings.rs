//! Whether a run relies on the defaults. The cluster simulator uses this too.

/// Whether a run names the settings that decide what may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Settings {
    /// The run names no durability, no limit for tombstones and no retention of offsets. Acknowledgements, commits and
    /// transactions must then survive a power loss, and only the topics that name a limit may delete records.
    Defaults,
    Named,
}

/// Asserts that at least half of the seeds use the defaults, both in a CI run and in a soak run.
pub(crate) fn assert_half_use_defaults(settings_of: impl Fn(u64) -> Settings) {
    for seeds in [0..300, 5_000_000..5_003_000] {
        let (defaults, named): (Vec<u64>, Vec<u64>) =
            seeds.clone().partition(|seed| settings_of(*seed) == Settings::Defaults);
        assert!(defaults.len() >= named.len(), "only {} of the seeds {seeds:?} use the defaults", defaults.len());
        assert!(named.len() >= defaults.len() / 2, "only {} of the seeds {seeds:?} name their settings", named.len());
    }
}
