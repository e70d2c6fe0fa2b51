//! Remembers a long downtime across boots. A node on its own cannot tell one from a system clock
//! that is ahead, and the queues that it affects may not run before the next restart.

use std::path::Path;

use journal::{atomic_file, disk};
use model::codec;
use model::settings::Downtime;
use model::time::Millis;

const FILE: &str = "downtime";
/// Longer than a restart, and than the age of the saved time after a crash. Shorter than the error
/// of a clock in the wrong time zone.
const MIN_DURATION: Millis = Millis(5 * 60_000);

/// Returns the downtime that can still hasten an expiry, given the one that has just ended.
pub(super) fn open(directory: &Path, last: Downtime) -> Option<Downtime> {
    let disk = disk::current();
    let stored = atomic_file::peek(&*disk, directory, FILE).ok().flatten();
    let earlier = stored.and_then(|bytes| codec::decode(&bytes).ok());
    let downtime = combine(earlier, last)?;
    if Some(downtime) != earlier
        && let Err(error) = atomic_file::replace(&*disk, directory, FILE, &codec::encode(&downtime))
    {
        let file = directory.join(FILE);
        tracing::warn!(file = %file.display(), %error, "failed to save the downtime of this node");
    }
    Some(downtime)
}

fn combine(earlier: Option<Downtime>, last: Downtime) -> Option<Downtime> {
    let earlier = earlier.filter(|earlier| last.from <= earlier.doubtful_until());
    if last.duration() < MIN_DURATION {
        return earlier;
    }
    // If downtimes were always joined, a node that stops every night would never trust its clock.
    let is_unresolved = |earlier: &Downtime| last.from < earlier.to + MIN_DURATION;
    let from = earlier.filter(is_unresolved).map_or(last.from, |it| it.from.min(last.from));
    Some(Downtime { from, ..last })
}

#[cfg(test)]
mod tests {
    use model::time::Timestamp;

    use super::*;

    fn minutes(from: u64, to: u64) -> Downtime {
        Downtime { from: Timestamp(from * 60_000), to: Timestamp(to * 60_000) }
    }

    #[test]
    fn a_long_downtime_outlasts_restarts_for_as_long_as_it_took() {
        assert_eq!(combine(None, minutes(10, 14)), None);
        let long = Some(minutes(10, 130));
        assert_eq!(combine(None, minutes(10, 130)), long);
        assert_eq!(combine(long, minutes(250, 251)), long);
        assert_eq!(combine(long, minutes(251, 252)), None);
    }

    #[test]
    fn downtimes_are_joined_only_if_the_node_has_hardly_run_between_them() {
        let long = Some(minutes(10, 130));
        assert_eq!(combine(long, minutes(131, 200)), Some(minutes(10, 200)));
        assert_eq!(combine(long, minutes(140, 200)), Some(minutes(140, 200)));
    }
}
