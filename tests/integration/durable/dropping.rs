//! A durable topic drops a payload from memory once it is stored and finished.

use std::sync::{Arc, Mutex};
use std::thread;

use ringlog::codec::{Codec, CodecError};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, GroupConfig, StartAt, TopicConfig};

use super::support::simulator_on;
use crate::support::*;

/// The id of each published job that has been dropped, and the name of the thread that dropped it.
type Drops = Arc<Mutex<Vec<(u8, String)>>>;

/// A job that has been read from the disk has no `drops`.
#[derive(Debug)]
struct Job {
    id: u8,
    drops: Option<Drops>,
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some(drops) = &self.drops {
            let thread = thread::current().name().unwrap_or_default().to_owned();
            drops.lock().unwrap().push((self.id, thread));
        }
    }
}

struct JobCodec;

impl Codec<Job> for JobCodec {
    fn name(&self) -> &str {
        "job"
    }

    fn encode(&self, job: &Job, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.push(job.id);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Job, CodecError> {
        Ok(Job {
            id: bytes[0],
            drops: None,
        })
    }
}

fn config() -> TopicConfig<Job> {
    TopicConfig::new().durable_with(JobCodec)
}

fn job(id: u8, drops: &Drops) -> Job {
    Job {
        id,
        drops: Some(drops.clone()),
    }
}

fn dropped_ids(drops: &Drops) -> Vec<u8> {
    drops.lock().unwrap().iter().map(|&(id, _)| id).collect()
}

#[test]
fn finished_payloads_are_dropped_and_replayed_from_the_disk() -> TestResult {
    let mut disk = SimulatedDisk::new(1);

    // The second run's ring starts within a page.
    for first in [0, 3] {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::without_clone(StartAt::Earliest))?;
        let mut consumer = group.consumer("m")?;
        let (ids, drops) = (Vec::from_iter(first..first + 3), Drops::default());

        for &id in &ids {
            topic.publish(job(id, &drops))?;
        }
        assert_eq!(dropped_ids(&drops), [0; 0]);

        consumer.try_recv(9)?.ack()?;
        assert_eq!(dropped_ids(&drops), ids);

        assert_eq!(group.seek(0, StartAt::Earliest)?, 0);
        let mut replayed = Vec::new();
        while let Ok(batch) = consumer.try_recv(9) {
            replayed.extend(batch.iter().map(|job| job.id));
            batch.ack()?;
        }
        assert_eq!(replayed, Vec::from_iter(0..first + 3));

        drop(consumer);
        simulator.broker().close()?;
        disk = disk.restart();
    }
    Ok(())
}

#[test]
fn recent_retention_keeps_finished_payloads_in_memory() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let config = config().retention(RetentionPolicy::Recent);
    let topic = simulator.broker().create_topic("t", config)?;
    let drops = Drops::default();

    topic.publish(job(0, &drops))?;
    assert_eq!(dropped_ids(&drops), [0; 0]);
    Ok(())
}

#[test]
fn payload_is_not_dropped_before_it_is_stored() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let topic = simulator
        .broker()
        .create_topic("t", config().manual_confirm())?;
    let drops = Drops::default();

    let position = topic.publish(job(0, &drops))?;
    assert_eq!(dropped_ids(&drops), [0; 0]);

    topic.confirm(position)?;
    assert_eq!(dropped_ids(&drops), [0]);
    Ok(())
}

#[test]
fn flush_drops_the_payloads_that_a_group_has_passed_before_they_were_stored() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let topic = simulator
        .broker()
        .create_topic("t", config().manual_confirm())?;
    let drops = Drops::default();

    topic.publish(job(0, &drops))?;
    topic.group("g", GroupConfig::without_clone(StartAt::Latest).ephemeral())?;

    topic.flush()?;
    assert_eq!(dropped_ids(&drops), [0]);
    Ok(())
}

#[test]
fn publisher_and_not_the_storage_thread_drops_the_payloads_of_a_topic_without_groups() -> TestResult
{
    let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), BrokerConfig::new())?;
    let topic = broker.create_topic("t", config())?;
    let drops = Drops::default();

    topic.publish(job(0, &drops))?;
    topic.publish_batch(&mut vec![job(1, &drops), job(2, &drops)])?;
    topic.try_publish(job(3, &drops))?;
    topic.flush()?;

    let own_thread = thread::current().name().unwrap_or_default().to_owned();
    let expected = [0, 1, 2, 3].map(|id| (id, own_thread.clone()));
    assert_eq!(*drops.lock().unwrap(), expected);
    Ok(())
}
