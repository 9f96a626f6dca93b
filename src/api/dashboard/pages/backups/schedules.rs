//! The Backups page: the schedules with their progress and history.
//!
//! A schedule takes a snapshot, makes a backup or checks backups at an interval.
//!
//! The page lists the backup folders, the schedules and their recent runs. All its forms post to
//! [`change`], which selects the action by the `do` field.

use cairnfs_archive::backup::schedule::{InvalidKey, ScheduleSpec, ScheduleTask};
use cairnfs_base::types::input::path::parse_path;
use cairnfs_volume::protocol::operations::backup::TargetName;
use cairnfs_volume::protocol::operations::schedule::{
    ListSchedules, RemoveSchedule, RunResult, RunSchedule, ScheduleRun, ScheduleStatus, Schedules,
    SetSchedule,
};
use maud::{Markup, html};

use super::create::{Admit, AdmittedFolder, admit_folder, is_owner, parse_recipient};
use super::unlock::{Target, folder_links, target_url};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    badge, button, bytes, capital, cell, confirm_or_cancel, detail, encryption_badge,
    format_duration, head, moment, number, primary_button, progress, sentence,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::response::{FormResult, Page, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::Problem;

/// Number of runs in the history.
const SHOWN_RUNS: usize = 50;

const NAME: Input =
    Input::new("name", "Name", "Letters, digits, - and _.").example("nightly").required();
const TASK: Input =
    Input::new("task", "Task", "A snapshot stays in the volume; a backup goes to a target.");
const INTERVAL: Input =
    Input::new("every", "Interval", "A missed run is made up at the next mount.")
        .example("1d")
        .required();
const TIME_OF_DAY: Input =
    Input::new("at", "Time of day", "Optional, in the server's time zone.").example("02:30");
const TARGET: Input = Input::new(
    "target",
    "Target",
    "A path in a backup folder, or the target of another schedule. Not for snapshots. Add \
     ?removable=1 for a disk that is not always plugged in, and ?encrypt=0 to accept \
     plaintext although a backend is encrypted.",
);
const PATH: Input = Input::new("path", "Folder to back up", "Leave empty for the whole volume.");
const SAMPLE: Input =
    Input::new("sample", "Share to verify", "Leave empty to read everything.").example("5%");
const KEEP_COUNTS: [Input; 6] = [
    Input::new("keep_last", "Keep last", "The newest ones."),
    Input::new("keep_hourly", "Keep hourly", "One for each of this many hours."),
    Input::new("keep_daily", "Keep daily", "One for each of this many days."),
    Input::new("keep_weekly", "Keep weekly", "One for each of this many weeks."),
    Input::new("keep_monthly", "Keep monthly", "One for each of this many months."),
    Input::new("keep_yearly", "Keep yearly", "One for each of this many years."),
];
const KEEP_WITHIN: Input =
    Input::new("keep_within", "Keep within", "All up to this age.").example("30d");
const FOLDER_TO_OPEN: Input =
    Input::new("folder", "Folder", "A folder with backups, also of another volume.").required();
const ENCRYPT_TO: Input = Input::new(
    "encrypt_to",
    "Encrypt with public key",
    "From `age-keygen`. If empty, backups are not encrypted, unless another schedule has the target's key.",
).example("age1…");

/// Serves `GET /backups`, or with `delete=NAME` the confirmation.
pub(crate) async fn backups(view: View, query: Fields) -> Page {
    let Some(name) = query.raw("delete") else {
        // A backup that has just been started names its folder.
        let notice = if query.non_empty("folder").is_some() {
            Target::resolve(&view, &query).await?.disk_warning()
        } else {
            html! {}
        };
        return page(&view, &Fields::default(), &notice).await;
    };

    view.caller.need(Role::Admin)?;
    let body = html! {
        h1 { "Delete the schedule " (name) "?" }
        p { "Its history is deleted. Its snapshots and backups stay, and no longer expire." }
        form method="post" action="/backups" {
            input type="hidden" name="schedule" value=(name);
            (confirm_or_cancel("delete", "Delete schedule", "/backups"))
        }
    };
    Ok(view.page("Backups", &body))
}

async fn page(view: &View, fields: &Fields, notice: &Markup) -> Page {
    let Schedules { schedules, folders } = view.call(ListSchedules {}).await?;
    let body = html! {
        h1 { "Backups" }
        (notice)
        @if view.may(Role::Admin) {
            p.actions { a.button.first href="/backups/new" { "Back up now…" } }
        }
        (folders_section(view, fields, &folders))
        h2 { "Schedules" }
        p.quiet {
            "Schedules take snapshots, make backups and check them while the volume is mounted."
        }
        div #schedules data-live {
            @for problem in schedules.iter().filter_map(|status| status.problem.as_ref()) {
                p.notice.bad { (sentence(problem)) }
            }
            @if schedules.is_empty() {
                p.empty { "No schedules yet." }
            } @else {
                (schedule_table(view, &schedules))
            }
            (history(&schedules))
        }
        @if view.may(Role::Admin) {
            details open[fields.value("do") == "add"] {
                summary { "Add a schedule" }
                (schedule_form(fields))
            }
        }
    };
    Ok(view.page("Backups", &body))
}

/// Renders the configured backup folders, and for an admin the form that opens another.
fn folders_section(view: &View, fields: &Fields, folders: &[String]) -> Markup {
    html! {
        h2 { "Backup folders" }
        @if folders.is_empty() {
            p.quiet { "The folder of your first backup will be listed here." }
        } @else {
            (folder_links(folders))
        }
        @if view.may(Role::Admin) {
            details open[fields.error("folder").is_some()] {
                summary { "Open other backups" }
                form.stack method="post" action="/backups" {
                    (FOLDER_TO_OPEN.text(fields))
                    p.actions { (button("open", "Open")) }
                }
            }
        }
    }
}

fn result_badge(run: &ScheduleRun) -> Markup {
    let class = match run.result {
        RunResult::Ok | RunResult::Skipped => "good",
        RunResult::Interrupted => "warn",
        RunResult::Failed | RunResult::Damaged => "bad",
    };
    badge(class, run.result.as_str())
}

fn schedule_table(view: &View, schedules: &[ScheduleStatus]) -> Markup {
    let columns = ["Name", "Task", "Target", "Last run", "Next run", "#Actions"];
    let can_run = view.may(Role::Operator);
    let column_count = if can_run { columns.len() } else { columns.len() - 1 };
    html! {
        table.files {
            (head(&columns[..column_count]))
            tbody {
                @for status in schedules {
                    @let spec = &status.schedule;
                    tr id={ "schedule-" (spec.name) } {
                        th scope="row" { (spec.name) }
                        (cell("Task", html! {
                            (capital(&spec.summary()))
                            @if let Some(at) = &spec.at { " at " (at) }
                        }))
                        (cell("Target", target_link(spec)))
                        (cell("Last run", last_run(status)))
                        (cell("Next run", next_run(status)))
                        @if can_run { (number("", actions(view, spec))) }
                    }
                }
            }
        }
    }
}

/// Renders a link to the backups or snapshots that a schedule works on.
fn target_link(spec: &ScheduleSpec) -> Markup {
    html! {
        @if let Ok(target) = spec.location() {
            a.whole href=(target_url(&TargetName::Schedule(spec.name.clone()))) { (target) }
            " " (encryption_badge(spec.has_keys()))
        } @else {
            a href="/snapshots" { "Snapshots" }
        }
    }
}

fn last_run(status: &ScheduleStatus) -> Markup {
    let Some(run) = status.history.last() else { return html! { "–" } };
    html! { (result_badge(run)) " " (moment(&run.started)) }
}

/// Renders the time of the next run, or the progress of the current one.
fn next_run(status: &ScheduleStatus) -> Markup {
    let Some(run) = &status.running else { return moment(&status.next) };
    html! {
        "Running"
        @if !run.what.is_empty() { ", " (run.what) ": " (progress(&run.what, run.done, run.total)) }
    }
}

fn actions(view: &View, spec: &ScheduleSpec) -> Markup {
    html! {
        form method="post" action="/backups" {
            input type="hidden" name="schedule" value=(spec.name);
            (button("run", "Run now"))
            @if view.may(Role::Admin) {
                " "
                a.bad href={ "/backups?delete=" (spec.name) } aria-label={ "Delete " (spec.name) } {
                    "Delete"
                }
            }
        }
    }
}

/// A row of the history: a run, and the name of its schedule.
struct NamedRun<'a> {
    name: &'a str,
    run: &'a ScheduleRun,
}

/// Renders the latest runs of all schedules, newest first.
fn history(schedules: &[ScheduleStatus]) -> Markup {
    let mut runs = Vec::new();
    for status in schedules {
        runs.extend(status.history.iter().map(|run| NamedRun { name: &status.schedule.name, run }));
    }

    runs.sort_by_key(|entry| &entry.run.started);
    html! {
        @if !runs.is_empty() {
            h2 { "History" }
            table {
                (head(&["Started", "Schedule", "Result", "#Duration", "#Size", "#Written", "Detail"]))
                tbody {
                    @for NamedRun { name, run } in runs.iter().rev().take(SHOWN_RUNS) {
                        tr {
                            th scope="row" { (moment(&run.started)) }
                            (cell("Schedule", name))
                            (cell("Result", result_badge(run)))
                            (number("Duration", format_duration(run.duration_ms.div_ceil(1000))))
                            (number("Size", bytes(run.bytes)))
                            (number("Written", bytes(run.written_bytes)))
                            (cell("Detail", html! { span.whole { (detail(&run.detail)) } }))
                        }
                    }
                }
            }
        }
    }
}

fn schedule_form(fields: &Fields) -> Markup {
    let tasks = [
        ("snapshot", "Snapshot"),
        ("backup", "Backup"),
        ("verify", "Verify backups"),
        ("drill", "Restore drill"),
    ];
    let retention_names = KEEP_COUNTS.iter().chain([&KEEP_WITHIN]).map(|input| input.name);
    let has_retention_error = fields.has_error_in(retention_names);

    html! {
        form method="post" action="/backups" {
            div.grid {
                (NAME.text(fields))
                (TASK.select(fields, &tasks))
                (INTERVAL.text(fields))
                (TIME_OF_DAY.text(fields))
                (TARGET.text(fields))
                (PATH.text(fields))
                (ENCRYPT_TO.text(fields))
                (SAMPLE.text(fields))
            }
            details open[has_retention_error] {
                summary { "Retention (default: keep everything)" }
                div.grid {
                    @for input in KEEP_COUNTS { (input.text(fields)) }
                    (KEEP_WITHIN.text(fields))
                }
            }
            p.actions { (primary_button("add", "Add schedule")) }
        }
    }
}

/// Expands a `~` at the start of a target.
fn expand_target(target: &str) -> cairnfs_base::types::error::Result<String> {
    if !target.starts_with('~') {
        return Ok(target.to_owned());
    }
    let (path, settings) = ScheduleSpec::split_settings(target);
    Ok(format!("{}{settings}", parse_path(path)?.display()))
}

/// Converts the form to a schedule, and marks the fields that do not parse.
fn parse_form(fields: &mut Fields) -> ScheduleSpec {
    let [keep_last, keep_hourly, keep_daily, keep_weekly, keep_monthly, keep_yearly] = KEEP_COUNTS
        .map(|input| {
            fields.parse(input.name, |text| text.parse().map_err(|_| "use a whole number"))
        });

    ScheduleSpec {
        name: fields.value("name").to_owned(),
        task: fields.parse("task", ScheduleTask::parse).unwrap_or_default(),
        every: fields.value("every").to_owned(),
        at: fields.non_empty("at"),
        path: fields.non_empty("path"),
        target: fields.parse("target", expand_target),
        encrypt_to: match fields.non_empty("encrypt_to") {
            Some(_) => vec![parse_recipient(fields, "encrypt_to")],
            None => Vec::new(),
        },
        sample: fields.non_empty("sample"),
        keep_last,
        keep_hourly,
        keep_daily,
        keep_weekly,
        keep_monthly,
        keep_yearly,
        keep_within: fields.non_empty("keep_within"),
        ..ScheduleSpec::default()
    }
}

/// Makes the directory of a new backup schedule a backup folder, unless a schedule uses it already.
async fn admit_target(
    view: &View,
    spec: &ScheduleSpec,
    fields: &mut Fields,
) -> Result<Option<AdmittedFolder>, Problem> {
    let existing = view.call(ListSchedules {}).await?.schedules;
    let is_new = existing.iter().all(|other| other.schedule.location() != spec.location());
    let directory = spec.target.as_ref().filter(|target| target.starts_with('/'));
    let Some(target) = directory.filter(|_| spec.task == ScheduleTask::Backup && is_new) else {
        return Ok(None);
    };

    let admitted =
        admit_folder(view, ScheduleSpec::split_settings(target).0, Admit::AnyFolder).await;
    Ok(admitted.map_err(|problem| fields.reject("target", problem.detail)).ok())
}

/// Handles `POST /backups`.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let name = fields.value("schedule").to_owned();
    match fields.value("do") {
        "run" => view.change(RunSchedule { name }, "/backups").await,
        "delete" => view.change(RemoveSchedule { name }, "/backups").await,
        "open" => open_folder(&view, fields).await,
        "add" => add(&view, fields).await,
        _ => Err(fields.unknown()),
    }
}

/// Redirects to the backups in the folder that the user typed, or shows the form with its error.
async fn open_folder(view: &View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let admitted = admit_folder(view, fields.value("folder"), Admit::ExistingTarget).await;
    match admitted {
        Ok(folder) => Ok(View::redirect(&target_url(&TargetName::Path(folder.path)), &[])),
        Err(problem) => {
            fields.reject("folder", problem.detail);
            Ok(rejected(page(view, &fields, &html! {}).await?))
        }
    }
}

/// Saves a new schedule, or shows the form again with its errors.
async fn add(view: &View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    let schedule = parse_form(&mut fields);
    let mut admitted = None;
    if fields.is_valid() && is_owner(view) {
        admitted = admit_target(view, &schedule, &mut fields).await?;
    }

    if fields.is_valid() {
        let job = view.run(SetSchedule { schedule, replace: false }).await?;
        let Some(problem) = &job.problem else {
            return Ok(View::redirect("/backups", &[job]));
        };
        reject_field(&mut fields, problem);
    }
    if let Some(folder) = admitted {
        folder.withdraw(view).await;
    }

    Ok(rejected(page(view, &fields, &html! {}).await?))
}

/// Marks the field that `problem` starts with, as in `every: ...`, or else the target.
fn reject_field(fields: &mut Fields, problem: &str) {
    // The form never replaces a schedule, so the advice to do so is removed.
    let problem = problem.replace(SetSchedule::OR_REPLACE, "");
    match InvalidKey::split(&problem) {
        Some(("keep", cause)) => fields.reject("keep_last", cause),
        Some((key, cause)) if fields.raw(key).is_some() => fields.reject(key, cause),
        _ => fields.reject("target", &problem),
    }
}
