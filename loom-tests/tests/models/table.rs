//! A table's handler against its readers: the changed flag, the wake-up, and the end of the table.
//! Loom reports a lost wake-up as a deadlock.

use std::iter;
use std::time::Duration;

use ringlog::executor::Task;
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::{Error, RecvError};

use crate::fixture::{Fixture, Payload, capacity, run_until_idle};
use crate::harness::{check, race, uninterrupted};

/// The key of every record.
const KEY: u8 = 0;

/// Returns a table, its receiver, and its handler, which has not run yet.
fn start(fixture: &Fixture) -> (Table<u8, Payload>, Changes<u8, Payload>, Task) {
    let config = TableConfig::new(1, |_: &Payload| KEY);
    let (table, changes) = Table::new(&fixture.topic, "table", config).unwrap();

    (table, changes, fixture.take_task())
}

fn id((_, payload): (u8, Payload)) -> u64 {
    payload.id()
}

/// The key is queued with 0 when the handler stores 1. The receiver must end with 1.
#[test]
fn update_against_receive() {
    let outcomes = [(0, vec![1]), (1, vec![]), (1, vec![1])];

    check(2, outcomes, || {
        let fixture = Fixture::new(capacity(2));
        let (_table, mut changes, mut handler) = start(&fixture);
        fixture.publish(0);
        run_until_idle(&mut handler);
        fixture.publish(1);

        let receive = || id(changes.try_recv().unwrap());
        let (first, ()) = race(receive, || run_until_idle(&mut handler));

        (first, Vec::from_iter(changes.try_iter().map(id)))
    });
}

/// The second receive arms the registration while the handler may still be disarming it.
#[test]
fn sleep_against_insert_and_update() {
    let outcomes = [
        (vec![0, 1], false),
        (vec![0, 1], true),
        (vec![1], false),
        (vec![1], true),
    ];

    check(2, outcomes, || {
        let fixture = Fixture::new(capacity(2));
        let (_table, mut changes, mut handler) = start(&fixture);
        fixture.publish(0);

        let receive = || {
            let mut received = Vec::new();
            while received.last() != Some(&1) {
                received.push(id(changes.recv().unwrap()));
            }
            received
        };
        let update = || {
            handler.poll(None);
            fixture.publish(1);
            handler.poll(None);
        };
        let (received, ()) = race(receive, update);

        (received, fixture.sleeps() > 0)
    });
}

/// The receiver gets the last change before `Closed`.
#[test]
fn sleep_against_last_change_and_stop() {
    check(2, [(vec![0], false), (vec![0], true)], || {
        let fixture = Fixture::new(capacity(1));
        let (_table, mut changes, mut handler) = start(&fixture);
        fixture.publish(0);

        let receive = || Vec::from_iter(iter::from_fn(|| changes.recv().ok().map(id)));
        let (received, _) = race(receive, move || handler.poll(None));

        assert_eq!(changes.try_recv().unwrap_err(), RecvError::Closed);
        (received, fixture.sleeps() > 0)
    });
}

/// A reader that has seen the table catch up finds the value, even if the table then stops.
#[test]
fn wait_against_catching_up_and_stop() {
    check(2, [(Some(0), false), (Some(0), true)], || {
        let fixture = Fixture::new(capacity(1));
        fixture.publish(0);
        let (table, _changes, mut handler) = start(&fixture);

        let read = || {
            table.wait_until_loaded(Duration::MAX).unwrap();
            table.get(&KEY).map(|payload| payload.id())
        };
        let (found, _) = race(read, move || handler.poll(None));

        (found, fixture.sleeps() > 0)
    });
}

/// A task can move between threads, and the fence after its last batch then does not make the stop
/// a release.
#[test]
fn receive_against_last_change_and_stop_on_another_thread() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        fixture.publish(0);
        let (_table, mut changes, mut handler) = start(&fixture);

        let update_and_stop = move || {
            let first_thread = loom::thread::spawn(move || {
                uninterrupted(|| handler.poll(None));
                handler
            });
            drop(first_thread.join().unwrap());
        };
        let receive = || assert_eq!(changes.recv().map(id), Ok(0));
        race(receive, update_and_stop);

        fixture.sleeps() > 0
    });
}

#[test]
fn wait_against_stop_without_catching_up() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        fixture.publish(0);
        let (table, _changes, handler) = start(&fixture);

        let wait = || table.wait_until_loaded(Duration::MAX);
        let (result, ()) = race(wait, || drop(handler));

        assert!(matches!(result, Err(Error::Closed)));
        fixture.sleeps() > 0
    });
}

/// The outcome is the length, and then the value that a lookup finds.
#[test]
fn lookup_against_a_new_key() {
    check(2, [(0, None), (0, Some(0)), (1, Some(0))], || {
        let fixture = Fixture::new(capacity(2));
        let (table, _changes, mut handler) = start(&fixture);
        fixture.publish(0);

        let read = || (table.len(), table.get(&KEY).map(|payload| payload.id()));
        race(read, || run_until_idle(&mut handler)).0
    });
}
