//! The handlers of the `testing` module on real threads.

use ringlog::testing::{BlockingHandler, RecordingHandler};
use ringlog::{GroupConfig, TopicConfig};

use crate::support::{TestResult, WATCHDOG, threaded_broker};

// C-T11
#[test]
fn blocking_handler_reports_its_start_and_blocks_until_released_or_dropped() -> TestResult {
    for is_dropped in [false, true] {
        let broker = threaded_broker();
        let topic = broker.create_topic("numbers", TopicConfig::<u64>::new())?;
        let (blocker, recorder) = (BlockingHandler::new(), RecordingHandler::new());
        let slow = topic.group("slow", GroupConfig::earliest())?;
        slow.subscribe("member", blocker.handler())?;
        topic.subscribe(recorder.handler())?;
        topic.publish(1)?;
        assert!(blocker.wait_for(1, WATCHDOG));

        topic.publish_batch(&mut vec![2, 3])?;
        assert!(recorder.wait_for(3, WATCHDOG));
        assert_eq!(recorder.payloads(), [1, 2, 3]);
        assert_eq!(
            (blocker.payloads(), slow.stats().counters.acked),
            (vec![1], 0)
        );

        if is_dropped {
            drop(blocker);
        } else {
            blocker.release();
            assert!(blocker.wait_for(3, WATCHDOG));
            assert_eq!(blocker.payloads(), [1, 2, 3]);
        }
        let _ = broker.close();
        assert_eq!(slow.stats().counters.acked, 3);
    }
    Ok(())
}
