//! Sizes and durations in the messages of conditions.

/// For example `512 B` or `1.50 GiB`.
pub fn bytes(count: u64) -> String {
    let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|&(_, shift)| count >> shift > 0) {
        Some((unit, shift)) => format!("{:.2} {unit}", count as f64 / (1_u64 << shift) as f64),
        None => format!("{count} B"),
    }
}

/// Rounded down, for example `1 second`, `90 minutes` or `3 days`.
pub fn duration(seconds: u64) -> String {
    let units = [("day", 86_400), ("hour", 3600), ("minute", 60)];
    match units.into_iter().find(|&(_, length)| seconds >= 2 * length) {
        Some((unit, length)) => format!("{} {unit}s", seconds / length),
        None if seconds == 1 => "1 second".to_owned(),
        None => format!("{seconds} seconds"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_fitting_unit_is_used() {
        assert_eq!([0, 1023, 1024, 3 << 29].map(bytes), ["0 B", "1023 B", "1.00 KiB", "1.50 GiB"]);
        assert_eq!(
            [1, 119, 5400, 86_400].map(duration),
            ["1 second", "119 seconds", "90 minutes", "24 hours"]
        );
    }
}
