//! Maps a group id or transactional id to a partition of its coordinator's state topic.

/// Computes Kafka's `Utils.abs(key.hashCode()) % partition_count`. Note that `Utils.abs` maps `i32::MIN` to 0.
pub(crate) fn partition_for(key: &str, partition_count: u32) -> u32 {
    // Java's `String.hashCode`.
    let mut hash = 0_i32;
    for unit in key.encode_utf16() {
        hash = hash.wrapping_mul(31).wrapping_add(i32::from(unit));
    }
    let magnitude = if hash == i32::MIN { 0 } else { hash.unsigned_abs() };
    magnitude % partition_count.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_kafka_partitioning() {
        // From Kafka: "grp" hashes to 102629, "my-group" to -1906497762.
        assert_eq!(["grp", "my-group", ""].map(|key| partition_for(key, 50)), [29, 12, 0]);
        // This string hashes to `i32::MIN`.
        assert_eq!(partition_for("polygenelubricants", 50), 0);
        // A character outside the Basic Multilingual Plane hashes as a surrogate pair.
        assert_eq!(partition_for("\u{1f600}", 1 << 31), 0xd83d * 31 + 0xde00);
    }
}
