//! A close from another thread ends the wait.

use ringlog::GroupConfig;

use super::support::{
    Call, Case, Gate, Handled, each_form_and_backend, publish, sum_until_dropped,
};
use crate::shutdown::support::unacked;
use crate::support::{CloseResult, CloseResultExt, TestResult, secs};

/// Closes the broker with a timeout. The wait reacts to each step of the close before the next one
/// begins, so an early wake-up cannot hide the loss of the last one.
fn close_during(case: &Case, wait: &mut Call<TestResult>) -> CloseResult {
    assert!(wait.is_waiting());

    case.close_after(secs(5), || {
        wait.is_waiting();
    })
}

#[test]
fn clean_close_ends_the_wait_for_a_topic_that_was_never_finished() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let handled = Handled::default();
        topic.subscribe_with_config(GroupConfig::latest().ephemeral(), handled.handler())?;
        publish(&topic, 0..3);

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        case.broker.close()?;
        wait.result()?;
        assert_eq!(handled.sorted(), [0, 1, 2]);

        case.wait(&topic).result()
    });
}

#[test]
fn wait_is_incomplete_once_a_close_has_given_up_on_a_stuck_handler() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let gate = Gate::default();
        let stage = topic.group("stage", GroupConfig::stage())?;
        stage.subscribe("worker", Handled::default().handler_behind(&gate))?;
        publish(&topic, 0..3);
        gate.wait_until_reached();

        let mut wait = case.wait(&topic);
        assert_eq!(close_during(case, &mut wait).report().unacked(), 3);
        assert_eq!(unacked(wait.result()), 3);
        assert_eq!(unacked(case.wait(&topic).result()), 3);

        gate.open();
        Ok(())
    });
}

#[test]
fn wait_is_incomplete_once_a_close_has_given_up_on_an_unread_consumer() {
    for is_ephemeral in [false, true] {
        each_form_and_backend(move |case| {
            let topic = case.topic("events");
            let config = GroupConfig::earliest();
            let _unread = match is_ephemeral {
                true => topic.consumer(config)?,
                false => topic.group("readers", config)?.consumer("reader")?,
            };
            publish(&topic, 0..3);
            topic.finish();

            let mut wait = case.wait(&topic);
            assert_eq!(close_during(case, &mut wait).report().unacked(), 3);
            assert_eq!(unacked(wait.result()), 3);
            Ok(())
        });
    }
}

#[test]
fn wait_ends_once_a_close_has_given_up_on_the_destructor_of_a_handler() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let gate = Gate::default();
        let stage = topic.group("stage", GroupConfig::stage())?;
        stage.subscribe("worker", sum_until_dropped(&gate, |_| {}))?;
        publish(&topic, 0..3);
        topic.finish();
        gate.wait_until_reached();

        let mut wait = case.wait(&topic);
        let report = close_during(case, &mut wait).into_report();
        assert_eq!(report.running_members.len(), 1);

        // Every record is settled, so only the close reports the member.
        wait.result()?;
        gate.open();
        Ok(())
    });
}
