//! `pause` and `resume`.

use ringlog::admin::BackendKind;
use ringlog_console::protocol::SetPaused;
use serde_json::json;

use super::group_name::GroupName;
use super::pages;
use crate::error::{Result, Status};
use crate::output::Output;
use crate::target::Target;
use crate::text::count;

pub(crate) fn pause(name: &GroupName, target: &Target, out: &Output) -> Result<Status> {
    let duration = if name.look_up(target)?.stores_pause {
        "The pause survives a restart, and lasts until an operator resumes the group."
    } else {
        "The pause lasts until you or the program resume the group, or until the program restarts."
    };

    if pages::topic(target, &name.topic)?.summary.backend == BackendKind::JetStream {
        out.note(
            "The topic is remote, so this pauses only this process. Pause each of the others too.",
        );
    }

    out.confirm(&[
        format!("This stops delivering records to group {name}."),
        duration.into(),
        "If its topic becomes full in the meantime, publishers can wait or fail.".into(),
    ])?;

    set_paused(name, true, target, out)
}

pub(crate) fn resume(name: &GroupName, target: &Target, out: &Output) -> Result<Status> {
    let unacked = count(name.look_up(target)?.summary.unacked, "unsettled record");
    out.confirm(&[format!("This resumes group {name}, which has {unacked}.")])?;

    set_paused(name, false, target, out)
}

fn set_paused(name: &GroupName, paused: bool, target: &Target, out: &Output) -> Result<Status> {
    target.call(&SetPaused {
        topic: name.topic.clone(),
        group: name.group.clone(),
        paused,
    })?;

    let verb = if paused { "Paused" } else { "Resumed" };
    out.result(
        &json!({ "paused": paused }),
        &format!("{verb} group {name}."),
    );
    Ok(Status::Success)
}
