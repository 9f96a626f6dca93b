//! `cairn hooks`: adds, lists, tests and removes the recipients of alarms and heartbeats.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::types::error::{Error, ErrorCode, Result, not_found, usage};
use cairnfs_base::types::input::duration::{format_duration, parse_duration};
use cairnfs_base::types::{counted, printable};
use cairnfs_replication::AlarmKind;
use cairnfs_volume::config::{HookConfig, Settings};
use cairnfs_volume::protocol::operations::status::events::{AddHook, RemoveHook, TestHooks};
use cairnfs_volume::workers::hooks::hook_name;
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;
use crate::cli::table::Table;

/// The alarms that a hook gets unless the user chooses.
const ALARMS: [AlarmKind; 5] = [
    AlarmKind::BelowMin,
    AlarmKind::Corrupt,
    AlarmKind::BackendDown,
    AlarmKind::Capacity,
    AlarmKind::Cost,
];
const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug, Subcommand)]
pub(crate) enum HooksVerb {
    /// Send alarms to a command, a webhook or a mailbox, or send a heartbeat.
    ///
    /// The hook is tested first, and takes effect at once. A secret URL, header or password can be
    /// given as `file:/PATH` or `env:NAME`.
    #[command(after_help = "\
            Examples:\n  \
            cairn hooks add --heartbeat https://hc-ping.com/UUID ~/data\n  \
            cairn hooks add --webhook file:/etc/cairn/webhook.url ~/data\n  \
            cairn hooks add --email me@example.org --smtp mail.example.org --user me \
            --password file:/etc/cairn/smtp ~/data\n  \
            cairn hooks add ~/data -- logger -t cairn")]
    Add(Box<Add>),
    /// List the hooks.
    Ls(MountOrVolume),
    /// Remove a hook.
    Rm {
        /// Its number in `cairn hooks ls`.
        number: usize,
        #[command(flatten)]
        target: MountOrVolume,
    },
    /// Send a test alert to each hook in cairn.toml and show the responses.
    #[command(after_help = "Example:\n  cairn hooks test ~/data     (exit code 1 if a hook fails)")]
    Test(MountOrVolume),
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("kind").required(true).args(["heartbeat", "webhook", "email", "command"])))]
pub(crate) struct Add {
    #[command(flatten)]
    target: MountOrVolume,
    /// URL to call regularly while `cairn status --check` would pass.
    #[arg(long, value_name = "URL")]
    heartbeat: Option<String>,
    /// Interval of the heartbeat [default: 1m].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(conflicts_with_all = ["webhook", "email", "command"])]
    every: Option<Duration>,
    /// URL to post each alarm to, as JSON.
    #[arg(long, value_name = "URL")]
    webhook: Option<String>,
    /// Header for the URL; can be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    header: Vec<String>,
    /// Alarms to send, with commas between them [default: all].
    #[arg(long, value_name = "ALARM", value_delimiter = ',', value_parser = parse_alarm)]
    #[arg(conflicts_with = "heartbeat")]
    on: Vec<AlarmKind>,
    /// Address to mail each alarm to; can be repeated.
    #[arg(long, value_name = "ADDRESS", requires = "smtp", help_heading = "E-mail")]
    email: Vec<String>,
    /// Server that sends the mail: HOST[:PORT], or `smtps://HOST` for implicit TLS.
    #[arg(long, value_name = "SERVER", help_heading = "E-mail")]
    smtp: Option<String>,
    /// Address of the sender [default: the first --email].
    #[arg(long, value_name = "ADDRESS", help_heading = "E-mail")]
    sender: Option<String>,
    /// User name at the server.
    #[arg(long, value_name = "NAME", help_heading = "E-mail")]
    user: Option<String>,
    /// Where that user's password is: `file:/PATH`, `env:NAME` or `command:TEXT`.
    #[arg(long, value_name = "SOURCE", help_heading = "E-mail")]
    password: Option<String>,
    /// PEM file of the certificate authorities to trust instead of the system's.
    #[arg(long, value_name = "FILE", help_heading = "E-mail")]
    ca: Option<PathBuf>,
    /// Program and arguments to run for each alarm, which it gets as JSON on standard input.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// A line of `cairn hooks ls`.
#[derive(Serialize)]
struct ListedHook {
    number: usize,
    /// Its name, without secrets.
    hook: String,
    on: Vec<AlarmKind>,
    interval_s: u64,
}

#[derive(Serialize)]
struct ListedHooks {
    hooks: Vec<ListedHook>,
}

#[derive(Serialize)]
struct RemovedHook<'h> {
    removed: &'h str,
}

fn parse_alarm(text: &str) -> Result<AlarmKind> {
    let kind = ALARMS.into_iter().find(|kind| kind.as_str().eq_ignore_ascii_case(text.trim()));
    kind.ok_or_else(|| usage(format!("expected {}", ALARMS.map(AlarmKind::as_str).join(", "))))
}

fn absolute_text(path: &Path) -> Result<String> {
    let path = std::path::absolute(path).map_err(usage)?;
    path.to_str()
        .map(str::to_owned)
        .ok_or_else(|| usage("a path in cairn.toml must be valid UTF-8"))
}

/// Returns the full path of a program, because hooks run with the daemon's `PATH` and in `/`.
fn find_program(program: &str) -> Result<String> {
    if program.contains('/') {
        return absolute_text(Path::new(program));
    }
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&search_path).map(|dir| dir.join(program));
    let found = candidates.find(|path| path.is_file());
    absolute_text(
        &found.ok_or_else(|| not_found(format!("there is no program `{}`", printable(program))))?,
    )
}

fn parse_headers(lines: &[String]) -> Result<BTreeMap<String, String>> {
    let mut headers = BTreeMap::new();
    for line in lines {
        // The line is not repeated, because it may be a secret.
        let (name, value) =
            line.split_once(['=', ':']).ok_or_else(|| usage("--header takes NAME=VALUE"))?;
        headers.insert(name.trim().to_owned(), value.trim().to_owned());
    }
    Ok(headers)
}

impl Add {
    fn into_hook(self) -> Result<HookConfig> {
        let mut hook =
            HookConfig::for_alerts(if self.on.is_empty() { ALARMS.into() } else { self.on });
        if self.heartbeat.is_some() {
            hook.on = vec![AlarmKind::Heartbeat];
            hook.interval_s = self.every.unwrap_or(DEFAULT_HEARTBEAT_INTERVAL).as_secs();
        }
        self.heartbeat.or(self.webhook).unwrap_or_default().trim().clone_into(&mut hook.webhook);
        hook.headers = parse_headers(&self.header)?;

        hook.command = self.command;
        if let Some(program) = hook.command.first_mut() {
            *program = find_program(program)?;
        }

        let with_scheme = |server: String| {
            if server.contains("://") { server } else { format!("smtp://{server}") }
        };
        hook.smtp = self.smtp.map(with_scheme);
        let first_recipient = self.email.first().and_then(|list| list.split(',').next());
        hook.from = self.sender.or_else(|| first_recipient.map(str::to_owned));
        hook.to = Some(self.email).filter(|recipients| !recipients.is_empty());
        hook.user = self.user;
        hook.password = self.password;
        hook.ca = self.ca.as_deref().map(absolute_text).transpose()?;
        hook.check().map_err(usage)?;
        Ok(hook)
    }
}

fn select_volume(target: &MountOrVolume) -> Result<Target> {
    Target::of_volume_or_path(target.mountpoint.clone(), target.volume.clone())
}

fn describe_occasion(on: &[AlarmKind], interval_s: u64) -> String {
    if on.contains(&AlarmKind::Heartbeat) {
        return format!(
            "every {} while the volume is ok",
            format_duration(Duration::from_secs(interval_s))
        );
    }
    format!("on {}", on.iter().map(|kind| kind.as_str()).collect::<Vec<_>>().join(", "))
}

fn add(arguments: Add, output: &Output) -> Result<()> {
    let target = select_volume(&arguments.target)?;
    let hook = arguments.into_hook()?;
    let occasion = describe_occasion(&hook.on, hook.interval_s);
    let test = target.call(&AddHook { hook }, output)?;
    output.sentence(
        &test,
        &format!("Tested and added the {}. It is used {occasion}.", printable(&test.hook)),
    );
    if target.mountpoint().is_none() {
        output.note("hooks run only while the volume is mounted");
    }
    Ok(())
}

fn list(target: &Target, output: &Output) -> Result<()> {
    let configured = Settings::load(target.volume()).map_err(usage)?.config.hooks;
    let mut table = Table::new(&["#", "HOOK", "WHEN"]);
    let mut hooks = Vec::new();
    for (number, hook) in (1..).zip(configured) {
        let name = hook_name(&hook);
        table.row(vec![
            number.to_string(),
            printable(&name),
            describe_occasion(&hook.on, hook.interval_s),
        ]);
        hooks.push(ListedHook { number, hook: name, on: hook.on, interval_s: hook.interval_s });
    }

    if hooks.is_empty() {
        output.printed_json(&ListedHooks { hooks });
        output.note("no hooks are configured; add one with `cairn hooks add`");
    } else {
        output.lines(&ListedHooks { hooks }, &table.lines());
    }
    Ok(())
}

/// Fails if any hook fails.
fn test(target: &Target, output: &Output) -> Result<()> {
    let response = target.call(&TestHooks {}, output)?;
    let hooks = &response.hooks;
    let mut table = Table::new(&["RESULT", "HOOK", "TIME", "RESPONSE"]).right_align(&[2]);
    for test in hooks {
        table.row(vec![
            printable(&test.outcome),
            printable(&test.hook),
            format!("{} ms", test.took_ms),
            printable(&test.answer),
        ]);
    }

    if hooks.is_empty() {
        output.printed_json(&response);
        output.note("no hooks are configured; add one with `cairn hooks add`");
    } else {
        output.lines(&response, &table.lines());
    }

    let failed = hooks.iter().filter(|hook| hook.outcome != "ok").count();
    if failed > 0 {
        let config = cairnfs_base::types::named_path(target.volume()).join("cairn.toml");
        let total = counted(hooks.len() as u64, "hook", "hooks");
        let text = format!("{failed} of {total} failed; correct {} and retry", config.display());
        return Err(Error::new(ErrorCode::Failed, text));
    }

    if response.needs_remount {
        output.note("the hooks have changed since the volume was mounted; remount to use them");
    }
    Ok(())
}

/// Runs a subcommand of `cairn hooks`.
pub(crate) fn hooks(verb: HooksVerb, output: &Output) -> Result<()> {
    match verb {
        HooksVerb::Add(arguments) => add(*arguments, output),
        HooksVerb::Ls(target) => list(&select_volume(&target)?, output),
        HooksVerb::Test(target) => test(&select_volume(&target)?, output),
        HooksVerb::Rm { number, target } => {
            let name = select_volume(&target)?.call(&RemoveHook { number }, output)?;
            output.sentence(
                &RemovedHook { removed: &name },
                &format!("Removed the {}.", printable(&name)),
            );
            Ok(())
        }
    }
}
