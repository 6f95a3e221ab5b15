//! Programs whose system calls are restricted by a seccomp filter.

use libc::{SECCOMP_RET_ALLOW, SECCOMP_RET_KILL_PROCESS};
use ringlog::CloseError;
use ringlog::config::WaitStrategy::{BusySpin, Park};

use super::*;
/// Makes the kernel kill the process if this thread, or one that it starts, calls `membarrier`.
fn forbid_membarrier() {
    install_filter(
        libc::SYS_membarrier,
        SECCOMP_RET_KILL_PROCESS,
        SECCOMP_RET_ALLOW,
    );
}

/// Makes the kernel kill the process if this thread makes a system call. Reading the clock is
/// allowed, because it is a system call on machines without a vDSO clock.
pub(super) fn forbid_system_calls() {
    install_filter(
        libc::SYS_clock_gettime,
        SECCOMP_RET_ALLOW,
        SECCOMP_RET_KILL_PROCESS,
    );
}

/// Applies `action` to one system call of this thread, and `otherwise` to all others.
fn install_filter(call: libc::c_long, action: u32, otherwise: u32) {
    use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_ulong};

    let step = |code: u32, k, jf| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut filter = [
        step(BPF_LD | BPF_W | BPF_ABS, 0, 0),
        step(BPF_JMP | BPF_JEQ, call as u32, 1),
        step(BPF_RET, action, 0),
        step(BPF_RET, otherwise, 0),
    ];
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };
    let (off, on, mode): (c_ulong, c_ulong, c_ulong) = (0, 1, libc::SECCOMP_MODE_FILTER.into());
    // SAFETY: The arguments are those that `setrlimit` and `prctl` document.
    unsafe {
        libc::setrlimit(
            libc::RLIMIT_CORE,
            &libc::rlimit {
                rlim_cur: 0,
                rlim_max: 0,
            },
        );
        assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, off, off, off), 0);
        assert_eq!(
            libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program),
            0
        );
    }
}

#[test]
fn default_topics_and_those_without_membarrier_never_call_it() {
    isolated(|| {
        forbid_membarrier();
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(Park));
        let config = TopicConfig::new()
            .capacity(4)
            .block_when_full(Duration::MAX);
        let multi = broker.create_topic("multi", config.clone()).unwrap();
        let (single, mut producer) = broker
            .create_single_producer("single", config.without_membarrier())
            .unwrap();
        for topic in [&multi, &single] {
            let group = topic.group("g", GroupConfig::earliest()).unwrap();
            assert!(
                group
                    .consumer("pull")
                    .unwrap()
                    .recv_timeout(1, Duration::ZERO)
                    .is_err()
            );
            group.subscribe("push", |_| Ok(())).unwrap();
            group.seek_all(StartAt::Earliest).unwrap();
        }
        for value in 0..100 {
            multi.publish(value).unwrap();
            producer.publish(value).unwrap();
        }
        let report = broker
            .close_timeout(Duration::MAX)
            .unwrap_or_else(CloseError::into_report);
        assert!(report.is_drained());
    });
}

#[test]
fn async_consumer_of_a_single_producer_sleeps_without_membarrier() {
    use std::task::{Context, Waker};

    isolated(|| {
        let broker = Broker::new();
        let (topic, mut producer) = broker
            .create_single_producer("t", TopicConfig::<u64>::new())
            .unwrap();
        let mut consumer = topic.consumer(GroupConfig::earliest()).unwrap();
        let mut cx = Context::from_waker(Waker::noop());

        // The first two records open the producer's fast path, and the third ends its use of the call.
        for value in 0..2000 {
            if value == 3 {
                forbid_membarrier();
            }
            if value >= 2 {
                let receive = std::pin::pin!(consumer.recv_async(1));
                assert!(receive.poll(&mut cx).is_pending());
            }

            producer.publish(value).unwrap();
            consumer.try_recv(1).unwrap().ack().unwrap();
        }
    });
}

// This also shows that the filter works.
#[test]
fn single_producer_topic_registers_membarrier_when_it_is_created() {
    let output = run_in_child(|| {
        forbid_membarrier();
        let broker = Broker::new();
        let created = broker.create_single_producer("t", TopicConfig::<u8>::new());
        std::mem::forget((broker, created));
    });
    assert_eq!(output.status.signal(), Some(libc::SIGSYS), "{output:?}");
}

#[test]
fn single_producer_never_calls_membarrier_to_publish() {
    isolated(|| {
        let broker = Broker::new();
        let config = TopicConfig::new()
            .capacity(4)
            .block_when_full(Duration::MAX);
        let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
        topic.subscribe(|_| Ok(())).unwrap();
        let publisher = thread::spawn(move || {
            forbid_membarrier();
            (0..100).for_each(|value| assert!(producer.publish(value).is_ok()));

            // Dropping the producer ends the topic, which may call `membarrier`.
            producer
        });
        publisher.join().unwrap();
    });
}

enum Publisher {
    Topic,
    Producer,
}

enum Member {
    Pull,
    Push,
}

/// Sends records from one thread to another, and forbids system calls on both after a warm-up.
/// Every round makes the publisher wait for a full ring and the member for an empty one. If
/// `RINGLOG_STRESS` is set, the rounds continue for two seconds.
///
/// A thread cannot exit without a system call, so both spin until the process exits.
fn exchange_without_system_calls(strategy: WaitStrategy, publisher: Publisher, member: Member) {
    const CAPACITY: usize = 256;
    const ROUNDS: usize = 4;
    /// Long enough for any strategy other than `BusySpin` to yield or park.
    const WAIT: Duration = Duration::from_millis(2);
    const WATCHDOG: Duration = Duration::from_secs(60);
    static IS_WARM: AtomicBool = AtomicBool::new(false);
    static IS_MEMBER_STALLED: AtomicBool = AtomicBool::new(false);
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    static RECEIVED: AtomicUsize = AtomicUsize::new(0);

    fn spin_until(condition: impl Fn() -> bool) {
        while !condition() {
            hint::spin_loop();
        }
    }

    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(strategy));
    let config = TopicConfig::new()
        .capacity(CAPACITY)
        .block_when_full(WATCHDOG);
    let (topic, mut producer) = match publisher {
        Publisher::Topic => (broker.create_topic("t", config).unwrap(), None),
        Publisher::Producer => {
            let (topic, producer) = broker.create_single_producer("t", config).unwrap();
            (topic, Some(producer))
        }
    };

    let mut is_filtered = false;
    let mut receive = move |value: usize| {
        if !is_filtered && IS_WARM.load(SeqCst) {
            forbid_system_calls();
            is_filtered = true;
        }
        spin_until(|| !IS_MEMBER_STALLED.load(SeqCst));
        assert_eq!(value, RECEIVED.fetch_add(1, SeqCst));
    };
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    match member {
        Member::Pull => {
            let mut consumer = group.consumer("m").unwrap();
            thread::spawn(move || {
                while let Ok(batch) = consumer.recv(16) {
                    batch.iter().for_each(|record| receive(*record));
                    batch.ack().unwrap();
                }
            });
        }
        Member::Push => {
            let subscription = group.subscribe("m", move |record| {
                receive(*record);
                Ok(())
            });
            subscription.unwrap();
        }
    }

    let mut publish = move |value, timeout| match &mut producer {
        Some(producer) => producer.publish_timeout(value, timeout).is_ok(),
        None => topic.publish_timeout(value, timeout).is_ok(),
    };
    let mut sent = 0;
    let mut round = move || {
        IS_MEMBER_STALLED.store(true, SeqCst);
        while publish(sent, WAIT) {
            sent += 1;
        }
        IS_MEMBER_STALLED.store(false, SeqCst);
        (sent..sent + 2 * CAPACITY).for_each(|value| assert!(publish(value, WATCHDOG)));
        sent += 2 * CAPACITY;
        spin_until(|| RECEIVED.load(SeqCst) == sent);
        let idle = Instant::now();
        spin_until(|| idle.elapsed() >= WAIT);
    };
    let duration = Duration::from_secs(env::var_os("RINGLOG_STRESS").map_or(0, |_| 2));
    thread::spawn(move || {
        (0..ROUNDS).for_each(|_| round());
        IS_WARM.store(true, SeqCst);
        forbid_system_calls();
        let start = Instant::now();
        (0..ROUNDS).for_each(|_| round());
        while start.elapsed() < duration {
            round();
        }
        IS_DONE.store(true, SeqCst);
        spin_until(|| false);
    });
    while !IS_DONE.load(SeqCst) {
        thread::sleep(Duration::from_millis(1));
    }
    // Closing the broker would end the member's thread.
    std::mem::forget(broker);
}

// If one of these tests fails with SIGSYS, `strace -f` shows the system call.
#[test]
fn busy_spin_topic_and_consumer_make_no_system_calls() {
    isolated(|| exchange_without_system_calls(BusySpin, Publisher::Topic, Member::Pull));
}

#[test]
fn busy_spin_topic_and_handler_make_no_system_calls() {
    isolated(|| exchange_without_system_calls(BusySpin, Publisher::Topic, Member::Push));
}

#[test]
fn busy_spin_producer_and_consumer_make_no_system_calls() {
    isolated(|| exchange_without_system_calls(BusySpin, Publisher::Producer, Member::Pull));
}

#[test]
fn busy_spin_producer_and_handler_make_no_system_calls() {
    isolated(|| exchange_without_system_calls(BusySpin, Publisher::Producer, Member::Push));
}

// This shows that the filter works.
#[test]
fn parking_is_detected_as_a_system_call() {
    let exchange = || exchange_without_system_calls(Park, Publisher::Topic, Member::Pull);
    let output = run_in_child(exchange);
    assert_eq!(output.status.signal(), Some(libc::SIGSYS), "{output:?}");
}
