//! The alarm that the tasks in a partition's queue of publishers share.

use std::sync::{Arc, Weak};
use std::task::Wake;

use crate::broker::topic::TopicState;
use crate::error::Error;
use crate::time::Timestamp;

/// Makes sure that the alarm of a partition's queue goes off by `time`. Fails if the timer cannot start.
#[cold]
pub(super) fn request(
    topic: &Arc<TopicState>,
    partition: u32,
    time: Timestamp,
) -> Result<(), Error> {
    // Other tasks rely on an alarm that has been requested, so the timer must exist by then.
    topic.context.runtime.start_timer()?;

    let queue = topic.topic.logs[partition as usize].publisher_queue();
    if queue.request_alarm(time) {
        set(topic, partition, time);
    }
    Ok(())
}

fn set(topic: &Arc<TopicState>, partition: u32, time: Timestamp) {
    let alarm = Arc::new(QueueAlarm {
        topic: Arc::downgrade(topic),
        partition,
        time,
    });

    let timer = &topic.context.runtime.timer;
    timer.wake_at(&topic.publisher_alarms, time, alarm.into());
}

struct QueueAlarm {
    topic: Weak<TopicState>,
    partition: u32,
    time: Timestamp,
}

impl Wake for QueueAlarm {
    fn wake(self: Arc<Self>) {
        let Some(topic) = self.topic.upgrade() else {
            return;
        };
        let queue = topic.topic.logs[self.partition as usize].publisher_queue();
        let now = topic.context.runtime.clock.now();

        if let Some(next) = queue.expire(self.time, now) {
            set(&topic, self.partition, next);
        }
    }
}
