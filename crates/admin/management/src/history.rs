//! The history of the statistics of all objects, within a memory budget
//! (`docs/design/administration.md`).
//!
//! ```text
//!   sample    7     8     9     10 (latest)
//!   value     20    20    50    45
//!   stored                +30   -5
//! ```
//!
//! Only changes are stored; earlier values are derived from the latest [`Readings`]. Old samples
//! are merged to a lower resolution.

pub mod readings;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use self::readings::{Field, Object, Readings};

/// `(age, resolution)` in seconds: samples up to that age are kept at that resolution. These are
/// RabbitMQ's defaults for cluster totals.
pub const RETENTION: [(u64, u64); 4] = [(600, 5), (3_600, 60), (28_800, 600), (86_400, 1_800)];

/// Downsampling visits every change, so it does not run for every sample.
const DOWNSAMPLE_INTERVAL_MS: u64 = 60_000;

/// Estimated memory of a [`Track`] without its changes, including its key and its place in the map.
const TRACK_BYTES: usize = 160;

/// The timestamps that a query asks for: multiples of `step_ms` that span `age_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Range {
    pub age_ms: u64,
    /// Not 0.
    pub step_ms: u64,
    /// Whether the range ends after the latest sample instead of before it.
    pub round_up: bool,
}

/// The recorded values of all objects.
#[derive(Debug, Default)]
pub struct History {
    latest: Readings,
    /// The retained samples, oldest first.
    times: Vec<SampleTime>,
    /// The objects that have changed.
    tracks: BTreeMap<Object, Track>,
    /// The first sample from which an object without a track is known to be unchanged.
    untracked_since: u32,
}

#[derive(Debug, Clone, Copy)]
struct SampleTime {
    sample: u32,
    at_ms: u64,
}

/// The changes of one object.
#[derive(Debug)]
struct Track {
    /// Values before this sample are unknown, because changes were evicted.
    since: u32,
    /// Oldest first.
    changes: Vec<Change>,
}

/// The difference of a field between a sample and the retained sample before it.
#[derive(Debug, Clone, Copy)]
struct Change {
    sample: u32,
    field: Field,
    delta: i64,
}

impl History {
    /// Adds a sample, unless it is no newer than the latest sample. Then evicts changes until they
    /// fit in `budget` bytes.
    pub fn record(&mut self, at_ms: u64, mut readings: Readings, budget: usize) {
        let last = self.times.last().copied();
        if last.is_some_and(|last| at_ms <= last.at_ms) {
            return;
        }
        let sample = last.map_or(0, |last| last.sample + 1);
        self.times.push(SampleTime { sample, at_ms });
        readings.carry_over(&self.latest);
        let since = self.untracked_since;
        for ((object, field), delta) in readings.changes_since(&self.latest) {
            let track = self.tracks.entry(object).or_insert(Track { since, changes: Vec::new() });
            // The budget does not allow for spare capacity.
            track.changes.reserve_exact(1);
            track.changes.push(Change { sample, field, delta });
        }
        self.tracks.retain(|object, _| readings.exists(object));
        self.latest = readings;
        let period = |at_ms: u64| at_ms / DOWNSAMPLE_INTERVAL_MS;
        if last.is_some_and(|last| period(last.at_ms) != period(at_ms)) {
            self.downsample(at_ms);
        }
        self.evict(sample, budget);
    }

    /// Returns `(timestamp_ms, value)` of the sum of `field` over `objects`, newest first. Omits
    /// timestamps that are more than one step older than the history.
    ///
    /// A counter is interpolated between samples, so that its rate is even at any step, and it
    /// never decreases.
    pub fn samples(&self, objects: &[Object], field: Field, range: Range) -> Vec<(u64, i64)> {
        let series = self.series(objects, field);
        let (Some(&(first_ms, _)), Some(&(last_ms, _))) = (series.first(), series.last()) else {
            return Vec::new();
        };
        let Range { age_ms, step_ms, round_up } = range;
        let end = if round_up { last_ms.div_ceil(step_ms) } else { last_ms / step_ms };
        let start = end.saturating_sub(age_ms / step_ms).max(first_ms / step_ms);
        let timestamps = (start..=end).rev().map(|step| step * step_ms);
        let mut samples: Vec<(u64, i64)> =
            timestamps.map(|at_ms| (at_ms, value_at(&series, at_ms, field))).collect();
        // A counter that was reset has grown by more than its latest value.
        let lowest = samples.iter().map(|(_, value)| *value).fold(0, i64::min);
        for (_, value) in &mut samples {
            *value = value.saturating_sub(lowest);
        }
        samples
    }

    /// `(timestamp_ms, value)` for each sample in which all `objects` are known, oldest first.
    fn series(&self, objects: &[Object], field: Field) -> Vec<(u64, i64)> {
        let tracks = || objects.iter().map(|object| self.tracks.get(object));
        let since = tracks().map(|track| track.map_or(self.untracked_since, |track| track.since));
        let times = &self.times[position(&self.times, since.max().unwrap_or(0))..];
        let mut series: Vec<(u64, i64)> = times.iter().map(|time| (time.at_ms, 0)).collect();
        let changes = tracks().flatten().flat_map(|track| &track.changes);
        for change in changes.filter(|change| change.field == field) {
            let (_, delta) = &mut series[position(times, change.sample)];
            *delta = delta.saturating_add(change.delta);
        }
        let totals = objects.iter().map(|object| self.latest.total(object, field));
        let mut value = totals.fold(0, i64::saturating_add);
        for (_, slot) in series.iter_mut().rev() {
            let delta = std::mem::replace(slot, value);
            value = value.saturating_sub(delta);
        }
        series
    }

    /// Keeps the oldest sample and the last one of each interval, according to [`RETENTION`].
    fn downsample(&mut self, now_ms: u64) {
        let all = std::mem::take(&mut self.times);
        for (index, time) in all.iter().enumerate() {
            let Some(resolution) = resolution_ms(now_ms - time.at_ms) else { continue };
            let interval = |time: &SampleTime| time.at_ms.div_ceil(resolution);
            if index == 0 || all.get(index + 1).is_none_or(|next| interval(next) != interval(time))
            {
                self.times.push(*time);
            }
        }
        self.tracks.retain(|_, track| track.downsample(&self.times));
    }

    /// Drops the oldest changes of the objects that have the most.
    fn evict(&mut self, latest_sample: u32, budget: usize) {
        let mut limit = self.tracks.values().map(|track| track.changes.len()).fold(1, usize::max);
        while limit > 0 && self.bytes_with_limit(limit) > budget {
            limit = limit * 7 / 8;
        }
        let count = self.tracks.len();
        self.tracks.retain(|object, track| {
            is_exempt(object) || {
                track.truncate(limit);
                limit > 0
            }
        });
        if self.tracks.len() < count {
            self.untracked_since = latest_sample;
        }
    }

    /// The memory that the tracks would use with at most `limit` changes each.
    fn bytes_with_limit(&self, limit: usize) -> usize {
        let bytes = self.tracks.iter().map(|(object, track)| {
            let limit = if is_exempt(object) { usize::MAX } else { limit };
            TRACK_BYTES + track.changes.len().min(limit) * size_of::<Change>()
        });
        bytes.sum()
    }
}

impl Track {
    /// Merges each change into the next sample among `times`. Returns whether the track is still
    /// needed.
    fn downsample(&mut self, times: &[SampleTime]) -> bool {
        let oldest = times[0].sample;
        for change in &mut self.changes {
            change.sample = times[position(times, change.sample)].sample;
        }
        self.changes.sort_by_key(|change| (change.sample, change.field));
        self.changes.dedup_by(|later, kept| {
            let is_same = (later.sample, later.field) == (kept.sample, kept.field);
            if is_same {
                kept.delta = kept.delta.saturating_add(later.delta);
            }
            is_same
        });
        self.changes.retain(|change| change.sample > oldest && change.delta != 0);
        self.changes.shrink_to_fit();
        !self.changes.is_empty() || self.since > oldest
    }

    /// Keeps the newest `limit` changes.
    fn truncate(&mut self, limit: usize) {
        let excess = self.changes.len().saturating_sub(limit);
        if excess > 0 {
            self.since = self.since.max(self.changes[excess - 1].sample);
            self.changes = self.changes[excess..].to_vec();
        }
    }
}

/// The cluster and its nodes are few, and matter most after an incident, so they are never evicted.
fn is_exempt(object: &Object) -> bool {
    matches!(object, Object::Cluster | Object::Node(_))
}

/// The index of `sample` or, if it is not retained, of the next sample.
fn position(times: &[SampleTime], sample: u32) -> usize {
    times.partition_point(|time| time.sample < sample)
}

/// `None` if a sample of that age has expired. A range ends up to one step before the latest
/// sample and needs a sample before its start, hence the margin of two steps.
fn resolution_ms(age_ms: u64) -> Option<u64> {
    let tier = RETENTION.iter().find(|(age, resolution)| age_ms <= (age + 2 * resolution) * 1000);
    tier.map(|(_, resolution)| resolution * 1000)
}

/// The value of a non-empty series at any time.
fn value_at(series: &[(u64, i64)], at_ms: u64, field: Field) -> i64 {
    let next = series.partition_point(|(sampled_ms, _)| *sampled_ms <= at_ms);
    let (from_ms, before) = series[next.saturating_sub(1)];
    match series.get(next) {
        Some(&(to_ms, after)) if next > 0 && !field.is_gauge => {
            let growth = i128::from(after) - i128::from(before);
            let share = growth * i128::from(at_ms - from_ms) / i128::from(to_ms - from_ms);
            i64::try_from(i128::from(before) + share).unwrap_or(after)
        }
        _ => before,
    }
}
