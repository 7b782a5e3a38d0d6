//! `Log::set_topic_config` changes only the settings that the caller names.

use std::time::Duration;

use taffrail::{CleanupPolicy, Durability, Error, Log, Retention, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

local_and_remote!(
    unnamed_settings_keep_their_values,
    outdated_description_does_not_undo_a_later_change,
    reset_returns_one_setting_to_its_default,
    hold_stays_until_it_is_named,
    change_that_names_nothing_is_rejected,
    partition_count_is_checked_only_if_named,
);

const DAY: Duration = Duration::from_secs(86_400);

fn config_of(log: &Log) -> TopicConfig {
    log.describe_topic("t").unwrap().config
}

fn unnamed_settings_keep_their_values(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).retention(Retention::forever());
    log.create_topic("t", config.durability(Durability::Sync)).unwrap();
    let before = config_of(log);
    log.set_topic_config("t", TopicConfig::new().max_message_bytes(5000)).unwrap();
    assert_eq!(config_of(log).settings(), before.max_message_bytes(5000).settings());

    // A default value is named like any other.
    log.set_topic_config("t", TopicConfig::new().durability(Durability::Auto)).unwrap();
    assert_eq!(config_of(log).get_durability(), Durability::Auto);
}

fn outdated_description_does_not_undo_a_later_change(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.create_topic("t", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    let outdated = config_of(log);
    log.set_topic_config("t", config_of(log).retention(Retention::forever())).unwrap();
    log.set_topic_config("t", outdated.max_message_bytes(5000)).unwrap();
    assert_eq!(config_of(log).get_retention(), &Retention::forever());
}

fn hold_stays_until_it_is_named(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    let keep = |days| Retention::forever().age(DAY * days);
    log.create_topic("t", TopicConfig::new().retention(keep(1).hold_for_groups(["billing"], 1000))).unwrap();
    for start in [config_of(log), TopicConfig::new()] {
        log.set_topic_config("t", start.retention(keep(2))).unwrap();
        assert_eq!(config_of(log).get_retention(), &keep(2).hold_for_groups(["billing"], 1000));
    }
    for removal in [keep(2).without_hold(), keep(2).hold_for_groups([""; 0], 0)] {
        log.set_topic_config("t", TopicConfig::new().retention(keep(1).hold_for_groups(["billing"], 1000))).unwrap();
        log.set_topic_config("t", TopicConfig::new().retention(removal)).unwrap();
        assert_eq!(config_of(log).get_retention(), &keep(2));
    }
}

fn change_that_names_nothing_is_rejected(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.create_topic("t", TopicConfig::new()).unwrap();
    let outdated = config_of(log);
    log.set_topic_config("t", config_of(log).retention(Retention::forever().bytes(1 << 30))).unwrap();
    for config in [outdated, TopicConfig::new()] {
        let result = log.set_topic_config("t", config);
        assert!(matches!(result, Err(Error::InvalidConfig { .. })), "{result:?}");
    }
    assert_eq!(config_of(log).get_retention(), &Retention::forever().bytes(1 << 30));
}

fn partition_count_is_checked_only_if_named(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.create_topic("t", TopicConfig::new().partitions(4)).unwrap();
    let change = TopicConfig::new().max_message_bytes(5000);
    log.set_topic_config("t", change.clone()).unwrap();
    let result = log.set_topic_config("t", change.partitions(1));
    assert!(matches!(result, Err(Error::InvalidPartitions { .. })), "{result:?}");
}

fn reset_returns_one_setting_to_its_default(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let log = &fixture.log;
    log.create_topic("t", TopicConfig::new().retention(Retention::forever())).unwrap();
    let before = config_of(log);
    for (key, value) in
        [("max.message.bytes", "5000"), ("compression.type", "uncompressed"), ("min.insync.replicas", "1")]
    {
        log.set_topic_config("t", TopicConfig::new().set(key, value).unwrap()).unwrap();
        assert_ne!(config_of(log), before);
        log.set_topic_config("t", TopicConfig::new().reset(key).unwrap()).unwrap();
        assert_eq!(config_of(log), before, "{key}");
    }
}
