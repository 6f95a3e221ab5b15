//! What a user would write with ordinary crates.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::hint::black_box;
use std::io::Write;
use std::sync::Mutex;
use std::thread;

use crossbeam_channel::{Select, TryRecvError, bounded, unbounded};
use dashmap::DashMap;

use crate::support::{once, repeat, scattered};

pub(crate) fn channel(records: u64) -> f64 {
    let (sender, receiver) = bounded(records as usize);

    repeat(records, || {
        (0..records).for_each(|value| sender.send(value).unwrap());
        assert!((0..records).all(|value| receiver.recv() == Ok(value)));
    })
}

pub(crate) fn channel_of_bytes(len: u64) -> f64 {
    let (sender, receiver) = bounded(8192);

    repeat(1, || {
        sender.send(vec![1_u8; len as usize]).unwrap();
        assert_eq!(receiver.recv().unwrap().len(), len as usize);
    })
}

pub(crate) fn full_channel(_: u64) -> f64 {
    let (sender, _receiver) = bounded(1);
    sender.send(0).unwrap();

    repeat(100, || {
        assert!((0..100_u64).all(|value| sender.try_send(value).is_err()))
    })
}

pub(crate) fn channel_for_each(count: u64) -> f64 {
    let channels = Vec::from_iter((0..count).map(|_| bounded(64)));

    repeat(count, || {
        channels
            .iter()
            .for_each(|(sender, _)| sender.send(7_u64).unwrap());
        assert!(
            channels
                .iter()
                .all(|(_, receiver)| receiver.recv() == Ok(7))
        );
    })
}

/// An item is a channel that is created, registered under a name, and removed.
pub(crate) fn map_of_channels(count: u64) -> f64 {
    let map = DashMap::new();

    once(count, || {
        for index in 0..count {
            map.insert(index.to_string(), bounded::<u64>(256));
        }
        map.clear();
    })
}

pub(crate) fn select(count: u64) -> f64 {
    let channels = Vec::from_iter((0..count).map(|_| unbounded()));
    let mut select = Select::new();
    for (_, receiver) in &channels {
        select.recv(receiver);
    }

    let mut next_channel = scattered(count);
    repeat(1, || {
        let index = next_channel();
        channels[index as usize].0.send(index).unwrap();

        assert_eq!(channels[select.ready()].1.recv(), Ok(index));
    })
}

pub(crate) fn select_round_trip(count: u64) -> f64 {
    let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| unbounded()).unzip();
    let (replies, reader) = unbounded();

    let server = thread::spawn(move || {
        let mut select = Select::new();
        for receiver in &receivers {
            select.recv(receiver);
        }

        // Unlike `select`, `ready` spins before it sleeps. It can return spuriously.
        loop {
            match receivers[select.ready()].try_recv() {
                Ok(value) => replies.send(value).unwrap(),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => break,
            }
        }
    });

    let mut next_channel = scattered(count);
    let time = repeat(1, || {
        let index = next_channel();
        senders[index as usize].send(index).unwrap();

        assert_eq!(reader.recv(), Ok(index));
    });

    drop(senders);
    server.join().unwrap();
    time
}

/// An item is pushed with its priority or due time, and then popped.
pub(crate) fn heap(count: u64) -> f64 {
    let heap = Mutex::new(BinaryHeap::new());

    repeat(count, || {
        let mut next = scattered(count);
        (0..count).for_each(|_| heap.lock().unwrap().push(Reverse(next())));

        assert!((0..count).all(|value| heap.lock().unwrap().pop() == Some(Reverse(value))));
    })
}

/// An item waits in the queue of its key, which exists only while it has items.
pub(crate) fn map_of_queues(keys: u64) -> f64 {
    let queues = Mutex::new(HashMap::<u64, VecDeque<u64>>::new());

    repeat(keys, || {
        for key in 0..keys {
            queues
                .lock()
                .unwrap()
                .entry(key)
                .or_default()
                .push_back(key);
        }
        for key in 0..keys {
            assert_eq!(queues.lock().unwrap().remove(&key).unwrap(), [key]);
        }
    })
}

/// An item is a copy of a few counters.
pub(crate) fn counters(_: u64) -> f64 {
    let counters = Mutex::new(vec![7_u64; 32]);

    repeat(1, || {
        assert_eq!(black_box(counters.lock().unwrap().clone())[0], 7)
    })
}

pub(crate) fn binary_search(count: u64) -> f64 {
    let times = Mutex::new(Vec::from_iter(0..count));
    let mut next = scattered(count);

    repeat(1, || {
        let time = next();
        let index = times.lock().unwrap().partition_point(|&other| other < time);
        assert_eq!(index as u64, time);
    })
}

pub(crate) fn map_insert(keys: u64) -> f64 {
    let map = DashMap::new();

    once(keys, || {
        assert!((0..keys).all(|key| map.insert(key, key).is_none()))
    })
}

pub(crate) fn map_get(keys: u64) -> f64 {
    let map = DashMap::<u64, u64>::from_iter((0..keys).map(|key| (key, key)));
    let mut next = scattered(keys);

    repeat(100, || {
        for _ in 0..100 {
            let key = next();
            assert_eq!(map.get(black_box(&key)).map(|value| *value), Some(key));
        }
    })
}

pub(crate) fn synced_file(records: u64) -> f64 {
    let mut file = tempfile::tempfile().unwrap();

    repeat(records, || {
        let bytes = Vec::from_iter((0..records).flat_map(u64::to_le_bytes));

        file.write_all(&bytes).unwrap();
        file.sync_data().unwrap();
    })
}
