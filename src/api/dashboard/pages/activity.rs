//! The activity page: the replication queue and recent jobs.
//!
//! The queue lists the pins that wait for copies, most at risk first. A pin is a file's content
//! together with the copies that it must have. The jobs are the changes that were requested over
//! HTTP since the volume was mounted.

use cairnfs_volume::protocol::operations::backend::heal::Heal;
use cairnfs_volume::protocol::operations::maintenance::WriteCheckpoint;
use cairnfs_volume::protocol::operations::pins::ListedPin;
use cairnfs_volume::protocol::operations::queue::{
    ListQueue, PauseQueue, QueueItem, QueueListing, ResumeQueue, RetryQueued,
};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::safety::ConditionKind;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::request::IntoMessage;
use maud::{Markup, html};

use super::pins::with_current_path;
use crate::api::auth::Role;
use crate::api::dashboard::action::Action;
use crate::api::dashboard::components::{
    ago, badge, button, capital, cell, counted, format_duration, head, inline_code, number,
    pin_name, progress, sentence,
};
use crate::api::dashboard::copies::Outages;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::response::{FormResult, Page};
use crate::api::dashboard::view::View;
use crate::api::jobs::{Job, JobState};

/// Number of queue entries shown, highest risk first.
const SHOWN_QUEUE_ITEMS: u16 = 50;
/// Number of jobs shown, newest first.
const SHOWN_JOBS: usize = 50;

/// Serves `GET /activity`: the queue and recent jobs.
pub(crate) async fn activity(view: View) -> Page {
    let queue = view.call(ListQueue { limit: SHOWN_QUEUE_ITEMS, after: None }).await?;
    let status = view.call(GetStatus {}).await?;
    let jobs = view.provider.jobs.list();
    let body = html! {
        h1 { "Queue and jobs" }
        section aria-labelledby="waits" {
            h2 #waits { "Replication queue" }
            @if view.may(Role::Operator) { (queue_controls(queue.paused.all, &status)) }
            div #queue data-live { (queue_section(&queue, &status)) }
        }
        section aria-labelledby="asked" {
            h2 #asked { "Jobs since mount" }
            div #jobs data-live { (job_table(&jobs)) }
        }
    };
    Ok(view.page("Queue and jobs", &body))
}

fn queue_controls(is_paused: bool, status: &VolumeStatus) -> Markup {
    let mut conditions = status.safety.conditions.iter();
    let lacks_off_machine_copy =
        conditions.any(|condition| condition.kind == ConditionKind::NoOffMachineCopy);

    html! {
        form.actions method="post" action="/activity" {
            @if is_paused { (button("resume", "Resume")) } @else { (button("pause", "Pause all")) }
            (button("retry", "Retry all now"))
            (button("heal", "Repair now"))
            @if lacks_off_machine_copy { (button("off-machine", "Copy off this machine")) }
            (button("checkpoint", "Write a checkpoint"))
        }
    }
}

/// Explains an empty queue, which does not imply that all files have their copies.
fn empty_queue(status: &VolumeStatus) -> Markup {
    let under_replicated = status.pins.below_min + status.pins.below_target;
    let worst_state = if status.pins.below_min > 0 { "below_min" } else { "below_target" };
    html! {
        @if under_replicated == 0 && status.state == VolumeState::Ok {
            p.empty { "The queue is empty: every file has the copies that its policy requires." }
        } @else {
            div.notice.warn {
                p {
                    "Nothing is queued, but "
                    @if under_replicated > 0 {
                        a href={ "/pins?state=" (worst_state) } {
                            (counted(under_replicated, "pin lacks", "pins lack")) " copies"
                        }
                        ". "
                    } @else {
                        a href="/" { "the volume needs attention" } ". "
                    }
                    (inline_code(&status.summary))
                }
                @if let Some(step) = &status.next_step {
                    p { strong { "Next step: " } (sentence(step)) }
                }
            }
        }
    }
}

/// Renders what is paused, followed by the queued pins.
fn queue_section(queue: &QueueListing, status: &VolumeStatus) -> Markup {
    let outages = Outages::of(&status.backends);
    html! {
        @if queue.paused.all { p.notice.warn { "The replication queue is paused." } }
        @for backend in &queue.paused.backends {
            p.notice.warn {
                "Replication to " a href={ "/backends/" (backend) } { (backend) } " is paused."
            }
        }
        @if queue.items.is_empty() {
            (empty_queue(status))
        } @else {
            p { (counted(queue.pending, "pin is queued", "pins are queued"))
                @if queue.next.is_some() { "; those with the fewest copies first" } "." }
            table {
                (head(&["File and CID", "#Copies", "Transfers", "#Time left", "Reason"]))
                tbody { @for item in &queue.items { (queue_row(item, &outages)) } }
            }
        }
    }
}

fn queue_row(item: &QueueItem, outages: &Outages) -> Markup {
    let pin = with_current_path(ListedPin { path: None, details: item.details.clone() });
    let reason = match &item.details.queue {
        Some(entry) if entry.reason.is_empty() => entry.waits.as_str(),
        Some(entry) => entry.reason.as_str(),
        None => "",
    };

    html! {
        tr {
            th scope="row" { (pin_name(&pin)) }
            (number("Copies", outages.count(&pin)))
            (cell("Transfers", html! {
                @for work in &item.work {
                    @let verb = if work.job == "send" { "upload to" } else { &work.job };
                    @let remark = if work.in_hand { "" } else { ", pending" };
                    (badge("plain", &format!("{verb} {}{remark}", work.backend))) " "
                }
            }))
            (number("Time left", item.eta_s.map_or_else(|| "unknown".to_owned(), format_duration)))
            (cell("Reason", reason))
        }
    }
}

fn job_table(jobs: &[Job]) -> Markup {
    html! {
        @if jobs.is_empty() {
            p.empty { "No jobs have been started from the dashboard or the API yet." }
        } @else {
            table {
                (head(&["Job", "State", "Caller", "#Started"]))
                tbody {
                    @for job in jobs.iter().take(SHOWN_JOBS) {
                        tr {
                            th scope="row" { (capital(&job.what)) }
                            (cell("State", job_state(job)))
                            (cell("Caller", &job.who))
                            (number("Started", ago(&job.began)))
                        }
                    }
                }
            }
        }
    }
}

/// Renders a job's state, with its error or its progress.
fn job_state(job: &Job) -> Markup {
    match job.state {
        JobState::Done => badge("good", "done"),
        JobState::Failed => html! {
            (badge("bad", "failed"))
            p.lines { (inline_code(job.problem.as_deref().unwrap_or_default())) }
        },
        JobState::Running => html! {
            (badge("warn", "running")) " "
            @if let Some(report) = &job.progress {
                (progress(&report.what, report.done, report.total)) " " (report.what)
            }
        },
    }
}

/// Handles `POST /activity`: queue controls, heal and checkpoint.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let (action, message) = match fields.value("do") {
        "pause" => (Action::Pause, PauseQueue { backend: None }.into_message()),
        "resume" => (Action::Resume, ResumeQueue { backend: None }.into_message()),
        "retry" => (Action::Retry, RetryQueued { of: Vec::new() }.into_message()),
        verb @ ("heal" | "off-machine") => {
            let off_machine = verb == "off-machine";
            let heal = Heal { backend: None, path: None, wait: true, off_machine };
            (Action::Heal, heal.into_message())
        }
        "checkpoint" => {
            (Action::Checkpoint, WriteCheckpoint { base: false, now: true }.into_message())
        }
        _ => return Err(fields.unknown()),
    };
    view.change(action, message?, "/activity").await
}
