//! The distance between the two cores of a scenario with pinned threads.
//!
//! A hypervisor moves a guest's cores while it runs. Between cores that share a cache, instructions decide
//! a comparison. Between others, the cache lines that move decide. A ratio over both kinds of rounds would
//! describe neither.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fmt, hint, thread};

use crossbeam_utils::CachePadded;

use crate::runner::harness::cores;

/// Cores are near if a cache line gets from one to the other and back in less than this.
///
/// It must not be close to a time that occurs, or jitter would look like a move and discard most rounds. An AMD
/// EPYC takes about 70 or 420 ns, and an Intel Xeon about 25 or 260 ns.
const NEAR: Duration = Duration::from_nanos(150);

const TRIPS_PER_SERIES: u32 = 200;
const SERIES: u32 = 11;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Distance {
    Near,
    Far,
}

impl Distance {
    pub(crate) fn of(round_trip: Duration) -> Self {
        if round_trip < NEAR {
            Self::Near
        } else {
            Self::Far
        }
    }
}

impl fmt::Display for Distance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Near => "near",
            Self::Far => "far",
        })
    }
}

/// Returns the time in which a cache line gets from the first core to the second and back.
pub(crate) fn round_trip_of_cache_line() -> Duration {
    let turn = CachePadded::new(AtomicU64::new(0));

    // One thread takes the even turns, and the other the odd ones.
    let play = |player: usize| {
        core_affinity::set_for_current(cores()[player]);
        let mut own_turns = (player as u64..).step_by(2);

        let mut play_series = || {
            let start = Instant::now();

            for own in own_turns.by_ref().take(TRIPS_PER_SERIES as usize) {
                while turn.load(Relaxed) != own {
                    hint::spin_loop();
                }
                turn.store(own + 1, Relaxed);
            }
            start.elapsed() / TRIPS_PER_SERIES
        };
        Vec::from_iter((0..SERIES).map(|_| play_series()))
    };

    let mut series = thread::scope(|scope| {
        scope.spawn(|| play(1));
        scope.spawn(|| play(0)).join().unwrap()
    });

    // The median leaves out the start of the threads, and interruptions.
    series.sort();
    series[series.len() / 2]
}
