//! Records that wait for a retry, and the checkpoint that moves with their partition.
//!
//! All processes of a test share one manual clock, so a retry is due only when the test says so.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::stream::Config;
use futures::StreamExt;
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::stats::{Limit, PartitionStatus, Retry};
use ringlog::time::{Clock, ManualClock};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Record, RetryPolicy, StartAt,
};
use ringlog::{Subscription, TopicConfig};
use serde_json::json;

use crate::nats::{Cores, Server};
use crate::proxy::Proxy;
use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const STREAM: &str = "ringlog_t_0";
const BUCKET: &str = "KV_ringlog_t";

type Handler = fn(&Record<'_, Event>) -> Result<(), Failure>;

#[derive(Clone, Copy, Debug)]
struct Call {
    event: Event,
    attempt: u32,
    seconds: u64,
    has_succeeded: bool,
}

/// How a partition gets its next owner.
#[derive(Clone, Copy, Debug)]
enum Move {
    /// The owner closes, and another process starts.
    Restart,
    /// The owner's member stops while another process is running.
    Handover,
    /// The owner loses its connection after a commit.
    Takeover,
}

const MOVES: [Move; 3] = [Move::Restart, Move::Handover, Move::Takeover];

/// What the processes of one test have in common.
struct Service {
    url: String,
    settings: JetStreamConfig,
    clock: ManualClock,
    topic: TopicConfig<Event>,
    group: GroupConfig<Event>,
    handler: Handler,
    calls: Arc<Mutex<Vec<Call>>>,
}

struct Process {
    member: Option<Subscription>,
    group: Group<Event>,
    topic: RemoteTopic<Event>,
    broker: Broker,
    proxy: Proxy,
}

impl Drop for Process {
    fn drop(&mut self) {
        // After a failure, the close might wait for the manual clock forever.
        if std::thread::panicking() {
            std::mem::forget(self.broker.clone());
        }
    }
}

impl Service {
    fn new(server: &Server, group: GroupConfig<Event>, handler: Handler) -> Self {
        Self {
            url: server.url(),
            settings: settings("p"),
            clock: ManualClock::new(),
            topic: keyed(1).capacity(64),
            group,
            handler,
            calls: Arc::default(),
        }
    }

    /// Starts a process that has no member yet.
    async fn open(&self) -> TestResult<Process> {
        let proxy = Proxy::start(&self.url);
        let options = connect_options().ignore_discovered_servers();
        let settings = self.settings.clone().connect_options(options);

        // This timeout never passes. It decides which retries a close waits for.
        let config = broker_config().close_idle_timeout(5 * SECOND);
        let broker = Broker::with_config(config.clock(self.clock.clone()));
        retry_timeouts(async || broker.connect_async(proxy.url(), settings.clone()).await).await?;
        let topic = open(&broker, self.topic.clone()).await?;
        let group =
            retry_timeouts(async || topic.group_async("g", self.group.clone()).await).await?;

        Ok(Process {
            member: None,
            group,
            topic,
            broker,
            proxy,
        })
    }

    async fn start(&self) -> TestResult<Process> {
        let mut process = self.open().await?;
        let (calls, clock, handler) = (self.calls.clone(), self.clock.clone(), self.handler);

        process.member = Some(process.group.subscribe("m", move |record| {
            let result = handler(&record);
            calls.lock().unwrap().push(Call {
                event: *record,
                attempt: record.attempt(),
                seconds: clock.now().as_nanos() / 1_000_000_000,
                has_succeeded: result.is_ok(),
            });
            result
        })?);
        Ok(process)
    }

    /// Moves the partitions of a process that has nothing in flight to a new one.
    async fn replace(&self, old: Process, how: Move) -> TestResult<Process> {
        let new = match how {
            Move::Restart => {
                // The clock stands still, so a close that waited for a retry would never return.
                let report = old.broker.close_async().await.into_report();
                assert!(report.store_errors.is_empty(), "{report}");
                self.start().await?
            }
            Move::Handover => {
                let new = self.start().await?;
                old.member.as_ref().unwrap().stop_async().await;
                new
            }
            Move::Takeover => {
                self.wait_for_commit(&old).await?;
                old.proxy.refuse();
                old.proxy.cut();
                self.expire_sessions().await?;
                old.member.as_ref().unwrap().stop_async().await;
                self.start().await?
            }
        };

        let partitions = 0..new.group.stats().partitions.len() as u32;
        let is_owned = |p| new.group.diagnose(p).unwrap().status != PartitionStatus::NotOwned;
        wait_until("the claims", async || partitions.clone().all(is_owned)).await;

        // The close of the old process needs the server, from which it learns that it is fenced.
        old.proxy.restore();
        Ok(new)
    }

    /// Waits until the server knows of every record that a process has settled or failed.
    async fn wait_for_commit(&self, process: &Process) -> TestResult {
        wait_until("the commit", async || {
            let has_flushed = process.group.lag_async().await.is_ok();
            let topics = ringlog::admin::Admin::new(&process.broker).stored_topics();
            let unacked = process.group.stats().unacked;

            has_flushed && topics.is_ok_and(|topics| topics[0].groups[0].unacked == unacked)
        })
        .await;
        Ok(())
    }

    /// Removes the sessions, as another process would after their timeout.
    async fn expire_sessions(&self) -> TestResult {
        let client = connect_options().connect(&self.url).await?;
        let context = async_nats::jetstream::new(client);

        wait_until("the sessions are removed", async || {
            let sent = context.publish("$KV.ringlog_t.g.sessions", "{}".into());
            sent.await.unwrap().await.is_ok()
        })
        .await;
        Ok(())
    }

    /// Returns the id and the attempt of each call since the last time, after waiting for `count`.
    async fn take_calls(&self, process: &Process, count: usize) -> Vec<(u64, u32)> {
        let calls = self.take_details(process, count).await;

        Vec::from_iter(calls.iter().map(|call| (call.event.id, call.attempt)))
    }

    async fn take_details(&self, process: &Process, count: usize) -> Vec<Call> {
        wait_until(&format!("{count} calls"), async || {
            let has_calls = self.calls.lock().unwrap().len() >= count;
            let partitions = process.group.stats().partitions;

            // A rejected record is not in flight while its dead letter is built, but it is never
            // the last one.
            has_calls && partitions.iter().all(|p| p.in_flight == 0)
        })
        .await;

        std::mem::take(&mut *self.calls.lock().unwrap())
    }
}

/// The records of the key 0 fail their first attempt.
fn zero_fails_once(record: &Record<'_, Event>) -> Result<(), Failure> {
    if record.key == 0 && record.attempt() == 1 {
        return Err("unavailable".into());
    }
    Ok(())
}

/// Stores events in the first partition, so that each id is also the offset.
async fn store(admin: &Admin, ids: Range<u64>, key: impl Fn(u64) -> u64) -> TestResult {
    let count = ids.end;
    for id in ids {
        let json = serde_json::to_vec(&Event { id, key: key(id) })?;
        admin.client.publish("ringlog.t.0", json.into()).await?;
    }

    let is_stored = async || admin.state(STREAM).await.unwrap().last_sequence == count;
    wait_until("the records are stored", is_stored).await;
    Ok(())
}

/// Returns the keys of a topic in which only these records have the key 0.
fn zero_for(ids: &[u64]) -> impl Fn(u64) -> u64 {
    |id| if ids.contains(&id) { 0 } else { 1 + id % 7 }
}

fn attempts(ids: impl IntoIterator<Item = u64>, attempt: u32) -> Vec<(u64, u32)> {
    ids.into_iter().map(|id| (id, attempt)).collect()
}

#[test]
fn waiting_jobs_hold_back_no_others_and_keep_their_attempts() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let mut process = service.start().await?;

        // More records wait than `max_in_flight` or the capacity allows.
        let waiting = || (0..1100).map(|index| 2 * index);
        store(&admin, 0..2200, |id| id % 2).await?;
        let calls = service.take_calls(&process, 2200).await;
        assert_eq!(calls, attempts(0..2200, 1));

        for (id, how) in (2200..).zip(MOVES) {
            process = service.replace(process, how).await?;
            store(&admin, id..id + 1, |_| 1).await?;
            assert_eq!(service.take_calls(&process, 1).await, [(id, 1)], "{how:?}");
        }

        service.clock.advance(HOUR);
        let calls = service.take_calls(&process, 1100).await;
        assert_eq!(calls, attempts(waiting(), 2));

        process.broker.drain_async(WATCHDOG).await?;
        assert!(process.group.stats().is_consistent());
        assert_eq!(admin.entry("g.0").await?.get("checkpoint"), None);
        Ok(())
    });
}

#[test]
fn failing_key_holds_back_only_its_own_records() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Key), |record| {
            match record.id {
                0 => zero_fails_once(record),
                _ => Ok(()),
            }
        });
        let mut process = service.start().await?;

        store(&admin, 0..1200, |id| id / 1100).await?;
        let calls = service.take_calls(&process, 101).await;
        assert_eq!(calls, attempts([0].into_iter().chain(1100..1200), 1));

        // The new owner must know the keys of the waiting records before it sees a new one.
        let mut blocked = Vec::from_iter(1..1100);
        for (id, how) in (1200..).step_by(2).zip(MOVES) {
            process = service.replace(process, how).await?;
            store(&admin, id..id + 2, |id| id % 2).await?;
            blocked.push(id);

            let calls = service.take_calls(&process, 1).await;
            assert_eq!(calls, [(id + 1, 1)], "{how:?}");
        }

        service.clock.advance(HOUR);
        let calls = service.take_calls(&process, blocked.len() + 1).await;
        assert_eq!(calls[0], (0, 2));
        assert_eq!(calls[1..], attempts(blocked, 1));
        Ok(())
    });
}

#[test]
fn new_owner_fetches_and_repeats_only_the_waiting_record() {
    const COUNT: u64 = 3000;

    let filtered = hourly(DeliveryOrder::Key).filter(|event: &Event| event.key != 9);
    for group in [
        hourly(DeliveryOrder::Shared),
        hourly(DeliveryOrder::Key),
        filtered,
    ] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let service = Service::new(&server, group, |record| match record.id {
                1 => Err(Failure::reject("invalid")),
                _ => zero_fails_once(record),
            });
            let process = service.start().await?;
            store(&admin, 0..COUNT, zero_for(&[0])).await?;
            service.take_calls(&process, COUNT as usize).await;

            // The call neither waits for the retry, nor counts the settled records behind it.
            let member = process.member.as_ref().unwrap();
            let result = member.unsubscribe_async(WATCHDOG).await;
            assert!(
                matches!(result, Err(Error::Incomplete { unacked: 1, .. })),
                "{result:?}"
            );
            assert_eq!(process.group.lag_async().await?, COUNT);

            let process = service.replace(process, Move::Restart).await?;
            service.clock.advance(HOUR);
            process.broker.drain_async(WATCHDOG).await?;
            assert_eq!(service.take_calls(&process, 1).await, [(0, 2)]);
            assert_eq!(
                process
                    .group
                    .dead_letters_async(None, usize::MAX)
                    .await?
                    .len(),
                1
            );

            let statistics = process.topic.client().statistics();
            assert!(statistics.in_messages.load(Relaxed) < COUNT);
            Ok(())
        });
    }
}

#[test]
fn backoff_continues_with_the_next_owner() {
    for order in [
        DeliveryOrder::Shared,
        DeliveryOrder::Key,
        DeliveryOrder::Partition,
    ] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let retry = RetryPolicy::exponential(9, 2 * SECOND).jitter(0.0);
            let group = GroupConfig::earliest().order(order).retry(retry);
            let service = Service::new(&server, group, |_| Err("unavailable".into()));
            let mut process = service.start().await?;

            store(&admin, 0..1, |_| 0).await?;
            for delay in [0, 2, 4, 8] {
                service.clock.advance(delay * SECOND);
                service.take_calls(&process, 1).await;
            }

            for how in MOVES {
                service.clock.advance(SECOND);
                process = service.replace(process, how).await?;

                let diagnosis = process.group.diagnose(0)?;
                let due = diagnosis.retry_at.map(|due| due.as_nanos());
                let expected = (4, Some(30_000_000_000));
                assert_eq!((diagnosis.failed_attempts, due), expected, "{how:?}");
            }

            service.clock.advance(13 * SECOND);
            let calls = service.take_details(&process, 1).await;
            assert_eq!(
                (calls.len(), calls[0].attempt, calls[0].seconds),
                (1, 5, 30)
            );
            Ok(())
        });
    }
}

#[test]
fn postponement_continues_with_the_next_owner() {
    for order in [DeliveryOrder::Key, DeliveryOrder::Partition] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let postpone = |_: &Record<'_, Event>| Err(Failure::postpone(30 * SECOND));
            let service = Service::new(&server, hourly(order), postpone);
            let mut process = service.start().await?;

            store(&admin, 0..1, |_| 0).await?;
            service.take_calls(&process, 1).await;

            for how in MOVES {
                process = service.replace(process, how).await?;

                let diagnosis = process.group.diagnose(0)?;
                let due = diagnosis.retry_at.map(|due| due.as_nanos());
                assert_eq!(
                    (diagnosis.is_postponed, due),
                    (true, Some(30_000_000_000)),
                    "{how:?}"
                );
            }

            service.clock.advance(30 * SECOND);
            let calls = service.take_details(&process, 1).await;
            assert_eq!(
                (calls.len(), calls[0].attempt, calls[0].seconds),
                (1, 1, 30)
            );
            Ok(())
        });
    }
}

#[test]
fn owner_that_has_not_reached_an_inherited_record_passes_its_attempts_on() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let group = hourly(DeliveryOrder::Key).max_in_flight(1);
        let service = Service::new(&server, group, |_| Ok(()));
        let process = service.open().await?;
        store(&admin, 0..3, |id| id).await?;

        let mut entry = admin.entry("g.0").await?;
        entry["checkpoint"] = json!({"end": 3, "saved_at": 0, "unsettled": [[0, 2], [0, 3, 7]]});
        admin.write_entry("g.0", &entry).await?;

        let mut consumer = process.group.consumer("m")?;
        consume(&mut consumer, 1).await?;
        assert_eq!(process.group.lag_async().await?, 2);

        let stored = &admin.entry("g.0").await?["checkpoint"];
        assert_eq!(stored["unsettled"], json!([[1, 1], [0, 3, 7]]));
        Ok(())
    });
}

/// Returns the offset, the failed attempts and the due time in seconds of each record.
fn summarize(retries: &[Retry]) -> Vec<(u64, u32, u64)> {
    let summarize = |retry: &Retry| {
        let seconds = retry.retry_at.unwrap().as_nanos() / 1_000_000_000;
        (retry.position.offset, retry.failed_attempts, seconds)
    };

    retries.iter().map(summarize).collect()
}

/// Waits until the group has a dead letter, and checks that only a request for `id` has made one.
async fn expect_requested_dead_letter(group: &Group<Event>, id: u64) -> TestResult {
    let has_any = async || {
        !group
            .dead_letters_async(None, usize::MAX)
            .await
            .unwrap()
            .is_empty()
    };
    wait_until("the dead letter", has_any).await;

    let dead_letters = take_dead_letters(group).await?;
    let found = dead_letters.iter().map(|dead_letter| {
        let id = dead_letter.payload().map(|event| event.id);
        (id, dead_letter.kind())
    });
    assert_eq!(Vec::from_iter(found), [(Some(id), "Requested")]);
    Ok(())
}

async fn wait_until_no_requests(admin: &Admin) {
    let is_empty = async || admin.entry("g.0").await.unwrap().get("requests").is_none();

    wait_until("the requests are removed", is_empty).await;
}

#[test]
fn other_process_lists_the_failed_records() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let (owner, operator) = (service.start().await?, service.open().await?);
        assert_eq!(operator.group.retries(0, 0, 9)?, []);

        store(&admin, 0..6, zero_for(&[1, 2])).await?;
        service.take_calls(&owner, 6).await;
        service.clock.advance(SECOND);
        store(&admin, 6..8, zero_for(&[6])).await?;
        service.take_calls(&owner, 2).await;
        service.wait_for_commit(&owner).await?;

        let expected = [(1, 1, 3600), (2, 1, 3600), (6, 1, 3601)];
        let all = operator.group.retries_async(0, 0, 9).await?;
        assert_eq!(summarize(&all), expected);
        assert_eq!((&all[0].key, &all[0].error), (&None, &None));
        assert_eq!(operator.group.retries(0, 2, 1)?, all[1..2]);

        let own = owner.group.retries(0, 0, 9)?;
        assert_eq!(summarize(&own), expected);
        assert_eq!(own[0].key.as_deref(), Some("0"));
        assert_eq!(own[0].error.as_deref(), Some("unavailable"));

        let missing = operator.group.retries(1, 0, 9);
        assert!(matches!(missing, Err(Error::PartitionNotFound { .. })));
        Ok(())
    });
}

#[test]
fn other_process_ends_the_wait_of_a_record() {
    // Only partition order has no retry queue.
    for order in [DeliveryOrder::Key, DeliveryOrder::Partition] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let service = Service::new(&server, hourly(order), |record| match record.id {
                0 => Err("unavailable".into()),
                _ => Ok(()),
            });
            let (owner, operator) = (service.start().await?, service.open().await?);
            store(&admin, 0..1, |_| 0).await?;
            service.take_calls(&owner, 1).await;
            service.wait_for_commit(&owner).await?;

            assert!(!operator.group.retry_now(at(0, 1))?);
            assert!(operator.group.retry_now_async(at(0, 0)).await?);
            assert_eq!(service.take_calls(&owner, 1).await, [(0, 2)]);
            wait_until_no_requests(&admin).await;
            service.wait_for_commit(&owner).await?;

            assert!(operator.group.dead_letter_now_async(at(0, 0)).await?);
            operator.broker.drain_async(WATCHDOG).await?;
            assert_eq!(admin.entry("g.0").await?.get("requests"), None);
            expect_requested_dead_letter(&operator.group, 0).await?;

            assert!(!operator.group.dead_letter_now(at(0, 0))?);
            assert_eq!(service.take_calls(&owner, 0).await, []);

            let _ = operator.broker.close_async().await;
            let closed = operator.group.retry_now(at(0, 0));
            assert!(matches!(closed, Err(Error::Closed)), "{closed:?}");
            Ok(())
        });
    }
}

#[test]
fn owner_ends_the_wait_of_a_redriven_record() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Key), |_| {
            Err("unavailable".into())
        });
        let owner = service.start().await?;
        let group = &owner.group;

        let dead_letter_when_waiting = async || -> TestResult {
            assert_eq!(service.take_calls(&owner, 1).await, [(0, 1)]);
            let is_waiting = async || group.retries_async(0, 0, 9).await.unwrap().len() == 1;
            wait_until("the record waits", is_waiting).await;

            assert!(group.dead_letter_now_async(at(0, 0)).await?);
            Ok(owner.broker.drain_async(WATCHDOG).await?)
        };

        store(&admin, 0..1, |_| 0).await?;
        dead_letter_when_waiting().await?;
        let first = group.dead_letters_async(None, usize::MAX).await?[0].id();

        assert_eq!(group.redrive_async(first).await?.accepted, 1);
        dead_letter_when_waiting().await?;
        wait_until_no_requests(&admin).await;

        assert!(group.dead_letters_async(None, usize::MAX).await?[0].id() > first);
        expect_requested_dead_letter(group, 0).await
    });
}

#[test]
fn requests_wait_for_the_successor_of_a_failed_owner() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Key), |_| Ok(()));
        let operator = service.open().await?;
        store(&admin, 0..4, |id| id).await?;

        // The last record has failed again since the request for it, and the first one is settled.
        let mut entry = admin.entry("g.0").await?;
        let hour = HOUR.as_millis() as u64;
        let unsettled = json!([[1, 1, hour], [0, 1, hour], [0, 2, hour]]);
        entry["owner"] = "killed/1".into();
        entry["committed"] = 1.into();
        entry["checkpoint"] = json!({"end": 4, "saved_at": 0, "unsettled": unsettled});
        entry["requests"] = json!([{"retry": [3, 1]}, {"dead_letter": 0}]);
        admin.write_entry("g.0", &entry).await?;

        assert!(operator.group.retry_now(at(0, 1))?);
        assert!(operator.group.dead_letter_now(at(0, 2))?);

        let owner = service.start().await?;
        assert_eq!(service.take_calls(&owner, 1).await, [(1, 2)]);
        expect_requested_dead_letter(&operator.group, 2).await?;

        wait_until_no_requests(&admin).await;
        assert_eq!(summarize(&owner.group.retries(0, 0, 9)?), [(3, 2, 3600)]);

        let _ = owner.broker.close_async().await;
        entry = admin.entry("g.0").await?;
        entry["requests"] = json!(vec![json!({"dead_letter": 0}); 2048]);
        admin.write_entry("g.0", &entry).await?;

        let refused = operator.group.retry_now(at(0, 3));
        assert_eq!(storage_kind(refused), StorageErrorKind::Rejected);
        Ok(())
    });
}

#[test]
fn request_stays_until_its_result_is_committed() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let (owner, operator) = (service.start().await?, service.open().await?);
        store(&admin, 0..1, |_| 0).await?;
        service.take_calls(&owner, 1).await;
        service.wait_for_commit(&owner).await?;

        // The owner settles the record, but cannot store its dead letter.
        let config = admin.disable("ringlog_t_dead").await?;
        assert!(operator.group.dead_letter_now(at(0, 0))?);
        wait_until("the failure", async || {
            !owner.broker.storage_errors().is_empty()
        })
        .await;
        owner.group.lag_async().await?;

        let requests = &admin.entry("g.0").await?["requests"];
        assert_eq!(*requests, json!([{"dead_letter": 0}]));

        admin.context.update_stream(config).await?;
        wait_until_no_requests(&admin).await;
        assert_eq!(admin.committed("g").await?, 1);
        Ok(())
    });
}

#[test]
fn dead_letter_of_a_record_that_the_owner_has_not_fetched_has_its_payload() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let mut service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        service.topic = keyed(1).capacity(2);
        let process = service.start().await?;
        store(&admin, 0..100, |_| 0).await?;
        service.take_calls(&process, 100).await;
        let _ = process.broker.close_async().await;

        // The new owner fetches only a few records while it is paused.
        let process = service.open().await?;
        process.group.pause();
        let _member = process.group.subscribe("m", |_| Ok(()))?;
        let is_owned = async || admin.entry("g.0").await.unwrap()["owner"].is_string();
        wait_until("the claim", is_owned).await;

        assert!(process.group.dead_letter_now(at(0, 99))?);
        assert_eq!(process.group.lag_async().await?, 100);
        assert!(
            process
                .group
                .dead_letters_async(None, usize::MAX)
                .await?
                .is_empty()
        );

        // It has fetched the first record, although no member has reached that.
        assert!(process.group.dead_letter_now(at(0, 0))?);
        expect_requested_dead_letter(&process.group, 0).await?;

        process.group.resume();
        expect_requested_dead_letter(&process.group, 99).await
    });
}

#[test]
fn dead_letter_during_a_handover_is_left_to_the_next_owner() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let mut service = Service::new(&server, hourly(DeliveryOrder::Shared), |_| Ok(()));
        service.topic = keyed(2);
        let old = service.open().await?;
        let mut consumer = old.group.consumer("m")?;

        // Each partition has a record that waits, and a retry in flight that delays its handover.
        let mut receipts = Vec::new();
        for partition in 0..2 {
            for id in 0..2 {
                let json = serde_json::to_vec(&event(id))?;
                let subject = format!("ringlog.t.{partition}");
                admin.context.publish(subject, json.into()).await?.await?;
                receive(&mut consumer).await?.1.nack("unavailable")?;
            }
            assert!(old.group.retry_now(at(partition, 0))?);
            receipts.push(receive(&mut consumer).await?.1);
        }

        // The owner refuses to retry a record in flight, until it leaves the call to the server.
        let new = service.start().await?;
        let is_moving = |&partition: &u32| old.group.retry_now(at(partition, 0)).unwrap();
        wait_until("the handover", async || (0..2).any(|p| is_moving(&p))).await;
        let partition = (0..2).find(is_moving).unwrap();

        assert!(old.group.dead_letter_now(at(partition, 1))?);
        let entry = admin.entry(&format!("g.{partition}")).await?;
        let requests = entry["requests"].as_array().unwrap();
        assert!(requests.contains(&json!({"dead_letter": 1})), "{entry}");

        for receipt in receipts {
            receipt.ack()?;
        }
        expect_requested_dead_letter(&new.group, 1).await?;
        assert_eq!(old.group.stats().counters.dead_lettered, 0);
        Ok(())
    });
}

#[test]
fn new_owner_lists_the_keys_of_inherited_records() {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let service = Service::new(&server, hourly(order), |record| match record.id {
                0 | 2 | 4 => Err("unavailable".into()),
                _ => Ok(()),
            });
            let process = service.start().await?;
            store(&admin, 0..6, |id| id).await?;
            service.take_calls(&process, 6).await;

            // The new owner has passed the waiting records when it delivers a later one.
            let process = service.replace(process, Move::Restart).await?;
            store(&admin, 6..7, |id| id).await?;
            service.take_calls(&process, 1).await;

            let retries = process.group.retries(0, 0, 9)?;
            let keys = Vec::from_iter(retries.iter().map(|retry| retry.key.as_deref()));
            assert_eq!(keys, [Some("0"), Some("2"), Some("4")], "{order:?}");
            assert_eq!(process.group.diagnose(0)?.next_retries, retries);
            Ok(())
        });
    }
}

#[test]
fn new_owner_fetches_thousands_of_waiting_records_at_once_and_repeats_nothing() {
    const WAITING: u64 = 6000;
    const COUNT: u64 = 2 * WAITING;

    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let mut service = Service::new(&server, hourly(DeliveryOrder::Key), zero_fails_once);
        service.topic = keyed(1);
        let process = service.start().await?;

        // Every second record has the key that fails.
        store(&admin, 0..COUNT, |id| id % 2).await?;
        service.take_calls(&process, WAITING as usize + 1).await;
        let _ = process.broker.close_async().await;
        store(&admin, COUNT..COUNT + 1, |_| 1).await?;

        // The member asks for nothing, and the capacity is far below the number of those records.
        service.topic = keyed(1).capacity(64);
        let process = service.open().await?;
        let lookups = "$JS.API.STREAM.MSG.GET.ringlog_t_0";
        let mut lookups = admin.client.subscribe(lookups).await?;
        admin.client.flush().await?;

        let mut consumer = process.group.consumer("m")?;
        lookups.by_ref().take(WAITING as usize).count().await;

        assert_eq!(consume(&mut consumer, 1).await?, [COUNT]);

        // This reply arrives after the copies of all earlier lookups.
        admin.state(STREAM).await?;
        lookups.unsubscribe().await?;

        // A settled record needs no lookup, and a check of the stream's history rarely needs one.
        let further = lookups.count().await as u64;
        assert!(further <= WAITING / 500, "{further} further lookups");
        Ok(())
    });
}

#[test]
fn checkpoint_that_a_full_bucket_refuses_is_reported_and_loses_nothing() {
    const COUNT: u64 = 800;

    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let process = service.start().await?;
        let limit = |config: &mut Config| config.max_bytes = 4096;
        let unlimited = admin.update(BUCKET, limit).await?;

        store(&admin, 0..COUNT, |id| id % 2).await?;
        service.take_calls(&process, COUNT as usize).await;
        wait_until("the error", async || {
            let errors = process.broker.storage_errors();
            errors
                .iter()
                .any(|e| e.kind() == StorageErrorKind::Rejected)
        })
        .await;

        admin.context.update_stream(unlimited).await?;
        service.wait_for_commit(&process).await?;

        let process = service.replace(process, Move::Restart).await?;
        service.clock.advance(HOUR);
        let calls = service.take_calls(&process, COUNT as usize / 2).await;
        assert_eq!(calls, attempts((0..COUNT).step_by(2), 2));
        Ok(())
    });
}

#[test]
fn waiting_records_that_the_stream_has_lost_are_counted() {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        run(async {
            let server = Server::start();
            let admin = Admin::connect(&server).await?;
            let service = Service::new(&server, hourly(order), |record| match record.id {
                0 | 10 | 20 | 29 if record.attempt() == 1 => Err("unavailable".into()),
                _ => Ok(()),
            });
            let process = service.start().await?;
            store(&admin, 0..30, |id| id).await?;
            service.take_calls(&process, 30).await;
            let _ = process.broker.close_async().await;

            // This removes the first two of them.
            let stream = admin.context.get_stream(STREAM).await?;
            stream.purge().sequence(13).await?;

            let process = service.start().await?;
            store(&admin, 30..31, |id| id).await?;
            assert_eq!(service.take_calls(&process, 1).await, [(30, 1)]);

            service.clock.advance(HOUR);
            process.broker.drain_async(WATCHDOG).await?;
            assert_eq!(service.take_calls(&process, 2).await, [(20, 2), (29, 2)]);

            let stats = process.group.stats();
            assert!(
                stats.counters.skipped == 2 && stats.is_consistent(),
                "{stats:?}"
            );
            Ok(())
        });
    }
}

#[test]
fn owner_passes_a_gap_while_an_earlier_record_waits() {
    const COUNT: u64 = 3000;

    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let process = service.start().await?;
        store(&admin, 0..1, |_| 0).await?;
        service.take_calls(&process, 1).await;

        // The process prefetches far fewer records than this.
        process.group.pause();
        store(&admin, 1..COUNT, |_| 1).await?;
        let stream = admin.context.get_stream(STREAM).await?;
        stream.purge().keep(1).await?;
        process.group.resume();

        wait_until("the last record", async || {
            let calls = service.take_calls(&process, 0).await;
            calls.contains(&(COUNT - 1, 1))
        })
        .await;

        // The owner still has the waiting record.
        service.clock.advance(HOUR);
        assert_eq!(service.take_calls(&process, 1).await, [(0, 2)]);

        let counters = process.group.stats().counters;
        assert!(counters.skipped > 0);
        assert_eq!(counters.skipped + counters.acked, COUNT);
        Ok(())
    });
}

#[test]
fn seek_discards_the_checkpoint() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let process = service.start().await?;
        store(&admin, 0..10, zero_for(&[0, 5])).await?;
        service.take_calls(&process, 10).await;

        let process = service.replace(process, Move::Restart).await?;
        process.group.seek_async(0, StartAt::Offset(3)).await?;
        assert_eq!(service.take_calls(&process, 7).await, attempts(3..10, 1));

        service.clock.advance(HOUR);
        process.broker.drain_async(WATCHDOG).await?;
        assert_eq!(service.take_calls(&process, 1).await, [(5, 2)]);
        Ok(())
    });
}

#[test]
fn ack_above_a_waiting_record_is_not_stored_before_an_earlier_dead_letter() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(
            &server,
            hourly(DeliveryOrder::Shared),
            |record| match record.id {
                2 => Err(Failure::reject("invalid")),
                _ => zero_fails_once(record),
            },
        );
        let process = service.start().await?;
        store(&admin, 0..2, zero_for(&[0])).await?;
        service.take_calls(&process, 2).await;
        process.group.lag_async().await?;

        let config = admin.disable("ringlog_t_dead").await?;
        store(&admin, 2..4, |_| 1).await?;
        service.take_calls(&process, 2).await;
        process.group.lag_async().await?;
        assert_eq!(admin.entry("g.0").await?["checkpoint"]["end"], 2);

        admin.context.update_stream(config).await?;
        wait_until("the commit", async || {
            admin.entry("g.0").await.unwrap()["checkpoint"]["end"] == 4
        })
        .await;
        Ok(())
    });
}

#[test]
fn new_owner_notices_that_settled_offsets_have_been_reused() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        let process = service.start().await?;
        store(&admin, 0..10, zero_for(&[0])).await?;
        service.take_calls(&process, 10).await;
        let _ = process.broker.close_async().await;
        assert_eq!(admin.entry("g.0").await?["last_record"]["offset"], 9);

        admin.recreate(STREAM).await?;
        store(&admin, 0..12, |_| 1).await?;

        let process = service.start().await?;
        wait_until("the error", async || {
            let errors = process.broker.storage_errors();
            errors.iter().any(|e| e.kind() == StorageErrorKind::Corrupt)
        })
        .await;
        assert_eq!(service.take_calls(&process, 0).await, []);

        process.group.seek_async(0, StartAt::Earliest).await?;
        assert_eq!(service.take_calls(&process, 12).await, attempts(0..12, 1));
        Ok(())
    });
}

#[test]
fn invalid_checkpoint_only_repeats_records() {
    let max = u64::MAX;
    let invalid = [
        (4, json!([])),
        (4, json!([[1, 1]])),
        (4, json!([[0, 0]])),
        (4, json!([[0, 1], [3, 1]])),
        (4, json!([[0, 1], [max, 1, 1]])),
        (4, json!([[0, 1], [1, max]])),
        (max, json!([[0, 1]])),
    ];

    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let service = Service::new(&server, hourly(DeliveryOrder::Shared), |_| Ok(()));
        let _idle = service.open().await?;
        store(&admin, 0..4, |_| 1).await?;

        let mut entry = admin.entry("g.0").await?;
        for (end, unsettled) in invalid {
            entry["checkpoint"] = json!({"end": end, "saved_at": 0, "unsettled": unsettled});
            admin.write_entry("g.0", &entry).await?;

            let process = service.start().await?;
            assert_eq!(service.take_calls(&process, 4).await, attempts(0..4, 1));
            assert_clean(process.broker.close_async().await);
        }
        Ok(())
    });
}

#[test]
fn waiting_records_are_limited_by_their_size() {
    const COUNT: u64 = 100;

    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let mut service = Service::new(&server, hourly(DeliveryOrder::Shared), zero_fails_once);
        service.topic = keyed(1).capacity(2);
        let process = service.open().await?;

        // Each record has just under 1 MiB, so the 65th reaches the limit.
        for id in 0..COUNT {
            let mut json = serde_json::to_vec(&Event { id, key: 0 })?;
            json.extend_from_slice(&vec![b' '; 1_040_000]);
            admin
                .context
                .publish("ringlog.t.0", json.into())
                .await?
                .await?;
        }
        drop(process);

        // The close stops waiting when the group can admit no more records.
        let process = service.start().await?;
        let mut calls = service.take_calls(&process, 65).await;
        wait_until("the limit", async || {
            process.group.diagnose(0).unwrap().limit == Some(Limit::MaxBytes(64 << 20))
        })
        .await;
        let _ = process.broker.close_async().await;
        calls.extend(service.take_calls(&process, 0).await);
        assert!(calls.len() < 75, "{}", calls.len());

        let process = service.start().await?;
        wait_until("all records are settled", async || {
            service.clock.advance(HOUR);
            admin.committed("g").await.unwrap() == COUNT
        })
        .await;
        calls.extend(service.take_calls(&process, 0).await);
        assert_eq!(calls.len() as u64, 2 * COUNT);
        Ok(())
    });
}

/// Each round publishes records, lets an hour pass and moves the partitions. A record of a failing
/// key fails if it is the first of its round, until its third attempt.
#[test]
fn failing_keys_on_a_cluster_delay_only_themselves() {
    const KEYS: u64 = 50;
    const PER_ROUND: u64 = 4 * KEYS;

    let rounds: u64 = std::env::var("RINGLOG_TAKEOVERS").map_or(3, |text| text.parse().unwrap());
    let servers = Server::cluster(3, Cores::One);

    let is_failing = |event: &Event| event.key % 10 == 1;
    let mut service = Service::new(&servers[0], hourly(DeliveryOrder::Key), |record| {
        let is_first_of_round = record.id % PER_ROUND < KEYS;
        if record.key % 10 == 1 && is_first_of_round && record.attempt() < 3 {
            return Err("unavailable".into());
        }
        Ok(())
    });
    service.topic = keyed(2).capacity(64);
    service.settings = settings("p").replicas(3);

    let test = async {
        let mut process = service.start().await?;
        let mut calls = Vec::new();

        for (round, how) in (0..rounds).zip(MOVES.into_iter().rev().cycle()) {
            let ids = round * PER_ROUND..(round + 1) * PER_ROUND;
            let published = Vec::from_iter(ids.map(|id| Event { id, key: id % KEYS }));
            for &event in &published {
                drop(process.topic.publish_async(event).await?);
            }
            process.topic.flush_async().await?;

            // The clock stands still, so no healthy key can have waited for a backoff.
            let healthy = published.iter().filter(|event| !is_failing(event));
            let mut missing = BTreeSet::from_iter(healthy.map(|event| event.id));
            wait_until("the healthy keys are processed", async || {
                for call in service.take_details(&process, 0).await {
                    missing.remove(&call.event.id);
                    calls.push(call);
                }
                missing.is_empty()
            })
            .await;

            // A takeover would repeat the calls after the last commit, so there must be none.
            if let Move::Takeover = how {
                process.group.pause();
                calls.extend(service.take_details(&process, 0).await);
            }

            service.url = servers[(round as usize + 1) % 3].url();
            process = service.replace(process, how).await?;
            service.clock.advance(HOUR);
        }

        wait_until("all records are settled", async || {
            service.clock.advance(HOUR);
            process.group.lag_async().await.is_ok_and(|lag| lag == 0)
        })
        .await;
        calls.extend(service.take_details(&process, 0).await);
        anyhow::Ok(calls)
    };

    // Each wait has its own time limit, so the whole test needs none.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let calls = runtime.block_on(test).unwrap();

    let mut by_key = BTreeMap::<u64, Vec<Call>>::new();
    for call in calls {
        by_key.entry(call.event.key).or_default().push(call);
    }
    assert_eq!(by_key.len() as u64, KEYS);

    for (key, calls) in by_key {
        let mut expected = Vec::new();
        for id in (key..rounds * PER_ROUND).step_by(KEYS as usize) {
            let fails = is_failing(&Event { id, key }) && id % PER_ROUND < KEYS;
            let last_attempt = if fails { 3 } else { 1 };
            expected.extend((1..=last_attempt).map(|attempt| (id, attempt)));
        }

        let actual = Vec::from_iter(calls.iter().map(|call| (call.event.id, call.attempt)));
        assert_eq!(actual, expected, "key {key}");

        for pair in calls.windows(2) {
            let is_early = !pair[0].has_succeeded && pair[1].seconds < pair[0].seconds + 3600;
            assert!(!is_early, "{pair:?}");
        }
    }
}
