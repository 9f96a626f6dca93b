//! Checks the requests that do not come from the volume's owner: those of HTTP clients, and those
//! that other nodes forward. The *owner* is the user who runs the volume on this machine.
//!
//! A *source* is a backend setting that refers to something on this machine: a command, a program's
//! options or a secret. A remote request may use a source only if `cairn.toml` already uses it for
//! the same servers. Otherwise the request could have the owner's password sent to a server of its
//! own. The owner can allow more: with `access.http_sources` for HTTP clients, and by trusting a
//! node or confirming its request. Some volume settings are owner-only, and can never be set
//! remotely.

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::{Settings, is_owner_only};
use cairnfs_volume::lookup::known_backend;
use cairnfs_volume::protocol::operations::backend::membership::{
    AddBackend, SetBackend, TestBackend,
};
use cairnfs_volume::protocol::operations::backend::migration::ReplaceBackend;
use cairnfs_volume::protocol::operations::gc::CollectGarbage;
use cairnfs_volume::protocol::operations::settings::{BackendChange, SetSettings};
use cairnfs_volume::protocol::request::{Message, Request};
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use cairnfs_volume::{Volume, record_event};

use super::backend::other_keys::with_keys_of;
use super::backup::target::settings;

fn denied(text: String) -> Error {
    Error::new(ErrorCode::Denied, text)
}

/// Returns the backend that a request would open, with the settings that the request gives it.
/// Returns `None` for a request that opens no backend with new settings.
fn opened_backend(volume: &Volume, message: &Message) -> Result<Option<BackendSpec>> {
    let url = match message.name() {
        AddBackend::NAME => Some(message.decode::<AddBackend>()?.url),
        TestBackend::NAME => Some(message.decode::<TestBackend>()?.url),
        ReplaceBackend::NAME => message.decode::<ReplaceBackend>()?.url,
        SetBackend::NAME => {
            let SetBackend { id, values } = message.decode()?;
            let id = known_backend(volume, &id)?;
            let existing = volume.registry.specs().into_iter().find(|spec| spec.id == id);
            return existing.map(|spec| spec.with(&values).map_err(usage)).transpose();
        }
        CollectGarbage::NAME => {
            let CollectGarbage { id, auth, .. } = message.decode()?;
            let Some(id) = id else { return Ok(None) };
            let Some(source) = auth else { return Ok(None) };
            let existing = volume.registry.spec_of(&known_backend(volume, &id)?);
            return existing.map(|spec| with_keys_of(&spec, &source)).transpose();
        }
        _ => None,
    };
    url.map(|url| BackendSpec::parse(&url, &[]).map_err(usage)).transpose()
}

/// Returns the sources of `requested` that no backend or schedule uses for the same servers.
fn new_sources(volume: &Volume, settings: &Settings, requested: &BackendSpec) -> Vec<String> {
    let target_urls = settings.schedules.iter().filter_map(|spec| spec.target.as_deref());
    let schedule_targets = target_urls.filter_map(|url| BackendSpec::parse(url, &[]).ok());
    let configured_specs = volume.registry.specs().into_iter().chain(schedule_targets);
    let known_sources: Vec<String> = configured_specs
        .filter(|spec| spec.has_servers_of(requested))
        .flat_map(|spec| spec.local_sources())
        .collect();

    let mut sources = requested.local_sources();
    sources.retain(|source| !known_sources.contains(source));
    sources
}

/// Fails if the request would change a setting that only the owner may set.
fn refuse_owner_settings(message: &Message) -> Result<()> {
    if message.name() != SetSettings::NAME {
        return Ok(());
    }
    let SetSettings { values, .. } = message.decode()?;
    match values.keys().find(|key| is_owner_only(key)) {
        Some(key) => Err(denied(format!("{} cannot be set remotely", printable(key)))
            .with_hint("run `cairn config set` on the machine")),
        None => Ok(()),
    }
}

/// Fails if the request of an HTTP client names something that the owner has not allowed.
pub fn admit_http(volume: &Volume, message: &Message) -> Result<()> {
    refuse_owner_settings(message)?;
    let Some(requested) = opened_backend(volume, message)? else { return Ok(()) };
    let settings = settings(volume)?;
    let sources = new_sources(volume, &settings, &requested);
    let Some(source) = sources.iter().find(|source| !settings.access.allows_source(source)) else {
        return Ok(());
    };

    let problem = format!(
        "{} cannot be named over HTTP, because cairn.toml does not use it for this server",
        printable(source)
    );
    Err(denied(problem).with_hint(format!(
        "on the machine, use {} or {}, or add that text to access.http_sources in cairn.toml",
        Suggestion::cairn("backend add URL").on(&volume.dir),
        Suggestion::cairn("backend set ID KEY=VALUE").on(&volume.dir)
    )))
}

/// Checks a request that another node has forwarded to this node, whose name is `leader`.
///
/// If the sender is not trusted, a request that names a new source fails. If it adds, changes or
/// replaces a backend, it is also saved, so that the owner can confirm it.
pub fn admit_forwarded(
    volume: &Volume,
    message: &Message,
    leader: &str,
    is_trusted: bool,
) -> Result<()> {
    refuse_owner_settings(message)?;
    if is_trusted {
        return Ok(());
    }
    let Some(requested) = opened_backend(volume, message)? else { return Ok(()) };
    let Some(source) = new_sources(volume, &settings(volume)?, &requested).pop() else {
        return Ok(());
    };

    let change = match message.name() {
        AddBackend::NAME => BackendChange::Add(message.decode()?),
        SetBackend::NAME => BackendChange::Set(message.decode()?),
        ReplaceBackend::NAME => BackendChange::Replace(message.decode()?),
        _ => return Err(denied("this operation cannot be forwarded".to_owned())),
    };
    Unconfirmed::hold_change(&volume.dir, change)?;
    record_event(volume, EventKind::SettingChanged, requested.id.as_str(), Unconfirmed::EVENT);

    let problem = format!(
        "the change waits for confirmation, because it names {} and etcd is open",
        printable(&source)
    );
    Err(denied(problem).with_hint(format!(
        "on the leader, node \"{leader}\", run {}",
        Suggestion::cairn("config confirm").on(&volume.dir)
    )))
}
