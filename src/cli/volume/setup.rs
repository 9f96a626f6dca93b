//! `cairn init` and `cairn config`: create a volume, and show or change its settings.
//!
//! `config show` reads `cairn.toml` and the environment in this process, and names the origin of
//! each value. `config set` goes through the volume, so that a running daemon can apply the change.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairnfs_base::content::Profile;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{VolumeId, counted, named_path, printable, readable_url};
use cairnfs_replication::{AlarmKind, Policy};
use cairnfs_volume::config::{Config, LocalChange, LocalRole, Origin, Settings};
use cairnfs_volume::identity::{Identity, default_volume};
use cairnfs_volume::owner::own_new_volume;
use cairnfs_volume::protocol::operations::settings::SetSettings;
use cairnfs_volume::protocol::request::encode;
use cairnfs_volume::workers::hooks::hook_name;
use cairnfs_volume::{CreateOptions, Volume};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;

use super::existing::{AfterWarning, warn_of_existing};
use crate::cli::args::local_store::Local;
use crate::cli::args::path::expand_home;
use crate::cli::client::{Target, mount_containing};
use crate::cli::key::plaintext::choose_encryption;
use crate::cli::output::{Output, shell_word, shown};

/// The output of `cairn init`.
#[derive(Serialize)]
struct CreatedVolume {
    volume: VolumeId,
    dir: String,
    profile: String,
}

/// The output of `cairn config path`.
#[derive(Serialize)]
struct ConfigPath {
    path: String,
}

/// One entry in the output of `cairn config show`.
#[derive(Serialize)]
struct Setting {
    key: String,
    /// Its type depends on the key.
    value: Value,
    origin: Origin,
}

/// A hook's settings, without the URL path and the headers, which may contain secrets.
#[derive(Serialize)]
struct HookSummary<'h> {
    name: &'h str,
    on: &'h [AlarmKind],
    interval_s: u64,
    deadline_s: u64,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigVerb {
    /// Show the effective settings and the origin of each.
    Show,
    /// Print the path of the configuration file.
    Path,
    /// Change settings in the configuration file.
    ///
    /// Settings that govern how copies are kept apply immediately, the others at the next mount.
    #[command(after_help = "\
            Examples:\n  \
            cairn config set replication.grace_s=1h ~/data\n  \
            cairn config set replication.automatic=false capacity.alarm_bytes=2TB")]
    Set {
        /// Settings to change, named as in `cairn config show`. A mountpoint or volume directory may follow.
        #[arg(required = true, value_name = "SECTION.KEY=VALUE")]
        values: Vec<String>,
    },
    /// Enable the schedules, hooks and tokens that wait after a recovery or in an open cluster.
    ///
    /// Anyone who could write to a backend, or reach etcd, may have made them. That also goes for a
    /// backend with new credentials that another node has asked for. At a terminal, they are shown
    /// first.
    #[command(
        after_help = "Examples:\n  cairn config confirm --dry-run\n  cairn config confirm ~/data"
    )]
    Confirm {
        /// Mountpoint or directory of the volume.
        mountpoint: Option<PathBuf>,
        /// Only show them.
        #[arg(long)]
        dry_run: bool,
        /// Delete them instead.
        #[arg(long, conflicts_with = "dry_run")]
        discard: bool,
    },
}

/// Returns the directory of a volume that may not exist yet. The working directory is not
/// consulted, because a command that creates or mounts a volume cannot mean a mounted one.
pub(crate) fn volume_dir(volume: Option<&PathBuf>) -> Result<PathBuf> {
    let path = expand_home(volume.cloned().unwrap_or_else(default_volume)).map_err(usage)?;
    match mount_containing(&path)? {
        // The root of a mount stands for the volume that is mounted there.
        Some(mounted) if mounted.path.is_empty() => Ok(mounted.volume),
        _ => std::path::absolute(path).map_err(failed),
    }
}

/// Parses the policy and the CID profile of a new volume.
pub(crate) fn create_options(
    backends: &[String],
    policy: &str,
    profile: &str,
    local: LocalChange,
) -> Result<CreateOptions> {
    let policy: Policy = policy.parse().map_err(usage)?;
    let profile: Profile = profile.trim().to_ascii_lowercase().parse().map_err(usage)?;
    Ok(CreateOptions { backends: backends.to_vec(), policy, profile, local })
}

/// Runs `cairn init`.
pub(crate) fn init(request: &Init, output: &Output) -> Result<()> {
    let local = request.local.change();
    let mut options = create_options(&request.backends, &request.policy, &request.profile, local)?;
    let dir = own_new_volume(&volume_dir(request.volume.as_ref())?)?;
    if !Identity::exists(&dir) {
        options.backends = choose_encryption(&dir, &options.backends)?;
        warn_of_existing(&dir, &options.backends, AfterWarning::Continue)?;
        crate::cli::key::setup::ensure_keys(&dir, &options.backends)?;
    }

    let identity = Volume::create(&dir, &options)?;
    let config = Settings::load(&dir).map_err(usage)?;
    let created = CreatedVolume {
        volume: identity.id,
        dir: named_path(&dir).display().to_string(),
        profile: identity.profile,
    };

    let ids: Vec<&str> = config.backends.iter().map(|backend| backend.id.as_str()).collect();
    let backends = match ids.len() {
        0 => "no backends".to_owned(),
        count => format!("{} ({})", counted(count as u64, "backend", "backends"), ids.join(", ")),
    };
    let lines = [
        format!("Created volume {} in {}, with {backends}.", created.volume, shown(&dir)),
        "Next, mount it:".to_owned(),
        format!("  cairn mount MOUNTPOINT --volume {}", shell_word(&created.dir)),
    ];
    output.lines(&created, &lines);

    let min = usize::from(options.policy.min);
    let backend_count = options.backends.len();
    if local.role == Some(LocalRole::Cache) && backend_count < min {
        output.note(&format!(
            "The policy requires at least {min} copies, and a cache does not count as one. With \
             {backend_count} backends no file can reach that minimum, so nothing is evicted from \
             the cache. Add backends (`cairn backend add URL`), or set a lower min (`cairn policy \
             set`)."
        ));
    }
    Ok(())
}

/// Runs a subcommand of `cairn config`.
pub(crate) fn config(verb: ConfigVerb, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    match verb {
        ConfigVerb::Show => config_show(volume, output),
        ConfigVerb::Path => config_path(volume, output),
        ConfigVerb::Set { values } => config_set(&values, volume, output),
        ConfigVerb::Confirm { mountpoint, dry_run, discard } => {
            let target = Target::of_volume_or_path(mountpoint, volume)?;
            if dry_run {
                super::confirm::show(&target, output)
            } else {
                super::confirm::confirm(&target, discard, output)
            }
        }
    }
}

/// Returns whether the last word of `config set` is a directory rather than a setting.
fn names_volume(word: &str) -> bool {
    !word.contains('=') && expand_home(word.into()).is_ok_and(|path| path.exists())
}

fn config_set(assignments: &[String], volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let (mountpoint, assignments) = match assignments {
        [settings @ .., last] if !settings.is_empty() && names_volume(last) => {
            (Some(PathBuf::from(last)), settings)
        }
        _ => (None, assignments),
    };

    let mut values = BTreeMap::new();
    for text in assignments {
        let (key, value) = text.split_once('=').ok_or_else(|| {
            usage(format!("`{text}`: expected SECTION.KEY=VALUE, such as replication.grace_s=3600"))
        })?;
        if values.insert(key.trim().to_owned(), value.trim().to_owned()).is_some() {
            return Err(usage(format!("`{}` is set twice; give each setting once", key.trim())));
        }
    }

    let request = SetSettings { values, policy: String::new() };
    let changed = Target::of_volume_or_path(mountpoint, volume)?.call(&request, output)?;
    let mut lines = Vec::new();
    for (key, value) in &request.values {
        let when = if changed.at_next_mount.contains(key) { "at the next mount" } else { "now" };
        lines.push(printable(&format!("Set {key} to {value}; it applies {when}.")));
    }
    output.lines(&changed, &lines);
    Ok(())
}

fn config_path(volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let dir = Target::of_volume(volume)?.volume().to_owned();
    let path = Config::path(&named_path(&dir)).display().to_string();
    output.text(&ConfigPath { path }, "path");
    Ok(())
}

fn config_show(volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let dir = Target::of_volume(volume)?.volume().to_owned();
    let (settings, origins) = Settings::load_with_origins(&dir).map_err(usage)?;
    let values = serde_json::to_value(&settings).map_err(failed)?;
    let config = settings.config;

    let mut rows = Vec::new();
    let mut lines = Vec::new();
    for (key, origin) in &origins {
        let value = match key.split_once('.') {
            Some((section, name)) => values[section][name].clone(),
            None => Value::Null,
        };
        lines.push(format!("{key} = {value}  # {origin}"));
        rows.push(Setting { key: key.clone(), value, origin: *origin });
    }

    // Policies, hooks, schedules and backends have no defaults and no environment variables.
    let mut add_file_setting = |line: &str, key: String, value: Value| {
        lines.push(format!("{line}  # file"));
        rows.push(Setting { key, value, origin: Origin::File });
    };
    for (name, text) in &config.policies {
        add_file_setting(
            &format!("policies.{name} = \"{text}\""),
            format!("policies.{name}"),
            text.as_str().into(),
        );
    }

    for (number, hook) in (1..).zip(&config.hooks) {
        let name = hook_name(hook);
        let on = &hook.on;
        let alarms: Vec<&str> = on.iter().map(|kind| kind.as_str()).collect();
        let value = encode(&HookSummary {
            name: &name,
            on,
            interval_s: hook.interval_s,
            deadline_s: hook.deadline_s,
        })?;
        let line = format!("hook {number} = {name}, on {}", alarms.join(", "));
        add_file_setting(&line, format!("hooks.{number}"), value);
    }

    for spec in &settings.schedules {
        let line = format!("schedule {} = {}", spec.name, spec.summary());
        add_file_setting(&line, format!("schedules.{}", spec.name), encode(spec)?);
    }

    for backend in &config.backends {
        let line = format!("backend {} = \"{}\"", backend.id, readable_url(&backend.url));
        add_file_setting(&line, format!("backends.{}", backend.id), backend.url.as_str().into());
    }
    output.lines(&rows, &lines);
    Ok(())
}

#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn init --volume ~/volume --backend /mnt/b/cairn --backend 'file:///mnt/c/cairn?domain=attic'\n  cairn init --volume ~/volume --policy min=1,target=2\n  cairn init --volume ~/volume --backend /mnt/b/cairn --backend /mnt/c/cairn --local-role cache --cache-size 20GiB"
)]
pub(crate) struct Init {
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
    #[arg(
        long = "backend",
        value_name = "URL",
        help = format!("A backend besides the local store, as a path or URL: {}", cairnfs_backends::url_forms())
    )]
    pub backends: Vec<String>,
    /// Replication policy: any parts of
    /// `min=2,target=3,max=5,level=QUORUM,wait_on=close,on_degraded=queue`.
    #[arg(long, default_value = "")]
    pub policy: String,
    /// CID profile: unixfs-v1-2025 or unixfs-v0-2015.
    #[arg(long, default_value = "unixfs-v1-2025")]
    pub profile: String,
    #[command(flatten)]
    pub local: Local,
}
