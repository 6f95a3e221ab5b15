//! An idle broker does no work.

use super::*;
use ringlog::config::RetentionPolicy;

/// A clock and an offset store that count the calls that they receive.
#[derive(Clone, Default)]
struct Counting {
    clock: ManualClock,
    calls: Arc<AtomicUsize>,
}

impl Counting {
    fn count<R>(&self, result: R) -> R {
        self.calls.fetch_add(1, SeqCst);
        result
    }
}

impl Clock for Counting {
    fn now(&self) -> Timestamp {
        self.count(self.clock.now())
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.count(self.clock.wake_at(deadline, waker))
    }

    // Every thread calls this before it sleeps, so this counts wake-ups.
    fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
        self.count(false)
    }
}

impl OffsetStore for Counting {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        self.count(Ok(None))
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        self.count(Ok(()))
    }
}

/// Waits until all other threads are asleep, and returns the number of calls.
fn calls_when_asleep(counting: &Counting) -> usize {
    let awake_threads = || {
        let tasks = fs::read_dir("/proc/self/task").unwrap();
        let stats = tasks.map(|task| fs::read_to_string(task.unwrap().path().join("stat")));
        stats
            .filter(|stat| !stat.as_ref().unwrap().contains(") S "))
            .count()
    };
    loop {
        // One scan can miss a thread that another one wakes, but the latter then counts a call.
        let calls = counting.calls.load(SeqCst);
        if awake_threads() == 1 && awake_threads() == 1 && counting.calls.load(SeqCst) == calls {
            return calls;
        }
        thread::yield_now();
    }
}

#[test]
fn idle_groups_with_leases_and_a_store_read_no_clock_and_wake_no_thread() {
    isolated(|| {
        let (counting, lease) = (Counting::default(), Duration::from_secs(1));
        let config = BrokerConfig::new().clock(counting.clone());
        let broker = Broker::with_config(config.wait_strategy(WaitStrategy::Park));
        let topic = broker
            .create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))
            .unwrap();
        topic.publish(1).unwrap();
        let config = GroupConfig::new(StartAt::Committed)
            .lease(lease)
            .offset_store(counting.clone());
        let mut consumers = Vec::new();
        for index in 0..1_000 {
            let group = topic.group(&index.to_string(), config.clone()).unwrap();
            if index < 16 {
                group.subscribe("m", |_| Ok(())).unwrap();
            } else {
                let mut consumer = group.consumer("m").unwrap();
                consumer.recv(1).unwrap().ack().unwrap();
                consumers.push(consumer);
            }
        }
        broker.drain(Duration::MAX).unwrap();

        // The timer checks the lease of each group's last delivery once.
        let busy = calls_when_asleep(&counting);
        counting.clock.advance(lease);
        let idle = calls_when_asleep(&counting);
        assert!(idle > busy);

        for _ in 0..100 {
            counting.clock.advance(100 * lease);
            assert_eq!(calls_when_asleep(&counting), idle);
        }
    });
}
