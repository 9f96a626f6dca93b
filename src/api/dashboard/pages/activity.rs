//! The activity page: the replication queue and recent jobs.
//!
//! The queue lists the pins that wait for copies, most at risk first. A pin is a file's content
//! together with the copies that it must have. The jobs are the changes that were requested over
//! HTTP since the volume was mounted.

use cairnfs_volume::protocol::operations::backend::heal::Heal;
use cairnfs_volume::protocol::operations::gc::CollectGarbage;
use cairnfs_volume::protocol::operations::maintenance::WriteCheckpoint;
use cairnfs_volume::protocol::operations::pins::ListedPin;
use cairnfs_volume::protocol::operations::queue::{
    ListQueue, PauseQueue, QueueItem, QueueListing, ResumeQueue, RetryQueued,
};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::safety::ConditionKind;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::outcome::Verdict;
use maud::{Markup, html};

use super::pins::with_current_path;
use crate::api::action::IntoAction;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    ago, badge, button, capital, cell, counted, format_duration, head, inline_code, number,
    pin_name, progress, sentence,
};
use crate::api::dashboard::copies::Outages;
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::next_step;
use crate::api::dashboard::outcome::{sentences, verdict_class};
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
            div #queue data-live {
                @if view.may(Role::Operator) { (queue_controls(&view, queue.paused.all, &status)) }
                (queue_section(&view, &queue, &status))
            }
        }
        section aria-labelledby="asked" {
            h2 #asked { "Jobs since mount" }
            div #jobs data-live { (job_table(&jobs)) }
        }
    };
    Ok(view.page("Queue and jobs", &body))
}

fn queue_controls(view: &View, is_paused: bool, status: &VolumeStatus) -> Markup {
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
            @if view.may(Role::Admin) { (button("collect", "Collect garbage")) }
        }
    }
}

/// Explains an empty queue, which does not imply that all files have their copies.
fn empty_queue(view: &View, status: &VolumeStatus) -> Markup {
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
                    (next_step::controls(view, step))
                }
            }
        }
    }
}

/// Renders what is paused, followed by the queued pins.
fn queue_section(view: &View, queue: &QueueListing, status: &VolumeStatus) -> Markup {
    let outages = Outages::of(&status.backends);
    html! {
        @if queue.paused.all { p.notice.warn { "The replication queue is paused." } }
        @for backend in &queue.paused.backends {
            form.notice.warn method="post" action="/activity" {
                "Replication to " a href={ "/backends/" (backend) } { (backend) } " is paused. "
                input type="hidden" name="backend" value=(backend);
                @if view.may(Role::Operator) { (button("resume", "Resume")) }
            }
        }
        @if queue.items.is_empty() {
            (empty_queue(view, status))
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
        tr id={ "pin-" (pin.details.cid) } {
            th scope="row" { (pin_name(&pin)) }
            (number("Copies", outages.count(&pin.details)))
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
                        tr id={ "row-" (job.id) } {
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
        JobState::Done => {
            match job.outcome.as_ref().filter(|outcome| outcome.verdict() != Verdict::Success) {
                None => badge("good", "done"),
                Some(outcome) => {
                    let verdict = outcome.verdict();
                    let label =
                        if verdict == Verdict::Failure { "failed" } else { "done, with warnings" };
                    html! { (badge(verdict_class(verdict), label)) details { summary { "Details" } (sentences(outcome)) } }
                }
            }
        }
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

/// Handles `POST /activity`: queue controls and maintenance.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let action = match fields.value("do") {
        "pause" => PauseQueue { backend: None }.into_action(),
        "resume" => ResumeQueue { backend: fields.non_empty("backend") }.into_action(),
        "retry" => RetryQueued { of: Vec::new() }.into_action(),
        verb @ ("heal" | "off-machine") => {
            let off_machine = verb == "off-machine";
            Heal { backend: None, path: None, wait: true, off_machine }.into_action()
        }
        "checkpoint" => WriteCheckpoint { base: false, now: true }.into_action(),
        "collect" => CollectGarbage {
            id: None,
            run: true,
            no_grace: false,
            abandon_whole: false,
            auth: None,
        }
        .into_action(),
        _ => return Err(fields.unknown()),
    };
    view.change(action?, "/activity").await
}
