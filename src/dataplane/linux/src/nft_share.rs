//! An nftables match for a percentage of the packets that reach a rule.

use std::hash::{BuildHasher, RandomState};

/// Returns an expression that matches exactly `percent` of any 100 consecutive packets, evenly
/// spaced. `percent` must be from 1 to 100.
///
/// The pattern starts at a random position, because replacing a rule restarts it. A fixed start
/// would distort the share of a rule that is often replaced after a few packets.
pub fn match_share(percent: u8) -> String {
    let random_start = RandomState::new().hash_one(());
    let positions: Vec<String> = positions(percent, random_start)
        .map(|n| n.to_string())
        .collect();
    format!("numgen inc mod 100 {{ {} }}", positions.join(", "))
}

/// Returns `percent` evenly spaced numbers below 100.
///
/// These are the positions at which a sum that grows by `percent` per position passes a multiple of
/// 100.
fn positions(percent: u8, start: u64) -> impl Iterator<Item = u64> {
    let percent = u64::from(percent);
    let offset = start % 100;
    (0..100).filter(move |position| (position + offset) * percent % 100 < percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_run_of_packets_is_within_one_of_the_share() {
        for (percent, start) in
            (1..=100).flat_map(|percent| [(percent, 0), (percent, 37), (percent, u64::MAX)])
        {
            for length in 1..=100 {
                let matched = positions(percent, start)
                    .take_while(|position| *position < length)
                    .count() as u64;
                assert!(
                    (matched * 100).abs_diff(length * u64::from(percent)) < 100,
                    "{percent} % of {length}"
                );
            }
        }
    }
}
