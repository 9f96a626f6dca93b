//! `[[hooks]]`: where alerts are delivered.
//!
//! A hook runs a command, posts to a webhook, or sends an e-mail. `cairn.toml` gives each kind keys
//! of its own, which [`HookTable`] mirrors. The conversion to [`HookConfig`] rejects a table that
//! mixes e-mail keys with those of another kind, and [`HookConfig::check`] validates the rest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::email::{EmailConfig, RECIPIENT_SEPARATOR, SMTP_URL_FORM};
use crate::replication::AlarmKind;
use crate::types::error::Result;

/// The longest timeout for one delivery, in seconds.
const MAX_DEADLINE_S: u64 = 3600;

/// `[[hooks]]`: a command, a webhook or the e-mail recipients that receive alerts.
///
/// An e-mail hook has its `smtp://` or `smtps://` URL in `webhook`, and its other keys in
/// `headers`, with one recipient per line of `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "HookTable", into = "HookTable")]
pub struct HookConfig {
    /// The kinds of alert to deliver.
    pub on: Vec<AlarmKind>,
    /// A program and its arguments. It receives the alert as JSON on standard input.
    pub command: Vec<String>,
    /// URL to which the alert is posted as JSON. Use `env:NAME` or `file:PATH` for a secret URL.
    pub webhook: String,
    /// HTTP headers for the webhook. Use `env:NAME` or `file:PATH` for secret values.
    pub headers: BTreeMap<String, String>,
    /// Minimum seconds between deliveries of alerts with the same kind and subject.
    pub interval_s: u64,
    /// Timeout for one delivery, in seconds.
    pub deadline_s: u64,
}

/// A hook as `cairn.toml` spells it. [`HookConfig`] is released and cannot gain fields.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HookTable {
    on: Vec<AlarmKind>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    command: Vec<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    webhook: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    smtp: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<Recipients>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    password: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tls: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ca: Option<String>,
    #[serde(default = "default_interval_s")]
    interval_s: u64,
    #[serde(default = "default_deadline_s")]
    deadline_s: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged, expecting = "`to` must be an e-mail address or a list of them")]
enum Recipients {
    One(String),
    Many(Vec<String>),
}

impl TryFrom<HookTable> for HookConfig {
    type Error = String;

    fn try_from(table: HookTable) -> Result<Self, String> {
        let HookTable { on, command, mut webhook, mut headers, interval_s, deadline_s, .. } = table;
        let to = table.to.map(|to| match to {
            Recipients::One(address) => address,
            Recipients::Many(addresses) => addresses.join(RECIPIENT_SEPARATOR),
        });
        let email_keys = [
            ("from", table.from),
            ("to", to),
            ("user", table.user),
            ("password", table.password),
            ("tls", table.tls),
            ("ca", table.ca),
        ];
        let mut email_settings =
            email_keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));

        if let Some(server) = table.smtp {
            if !command.is_empty() || !webhook.is_empty() {
                return Err("a hook has only one of `command`, `webhook` and `smtp`".into());
            }
            if !headers.is_empty() {
                return Err("a hook's `headers` require a webhook".into());
            }

            let server = server.trim();
            let (scheme, address) = server.split_once("://").unwrap_or(("smtp", server));
            webhook = format!("{}://{address}", scheme.to_ascii_lowercase());
            if !is_smtp_url(&webhook) {
                return Err(SMTP_URL_FORM.into());
            }
            headers = email_settings.collect();
        } else if is_smtp_url(&webhook) {
            return Err("an SMTP server goes in a hook's `smtp` key, not in `webhook`".into());
        } else if let Some((key, _)) = email_settings.next() {
            return Err(format!("a hook's `{key}` requires `smtp`, the server that sends e-mail"));
        }

        Ok(Self { on, command, webhook, headers, interval_s, deadline_s })
    }
}

impl From<HookConfig> for HookTable {
    fn from(hook: HookConfig) -> Self {
        let HookConfig { on, command, mut webhook, mut headers, interval_s, deadline_s } = hook;

        let mut smtp = None;
        let mut email = BTreeMap::new();
        if is_smtp_url(&webhook) {
            smtp = Some(std::mem::take(&mut webhook));
            email = std::mem::take(&mut headers);
        }

        let split_recipients =
            |to: String| to.split(RECIPIENT_SEPARATOR).map(str::to_owned).collect();
        Self {
            on,
            command,
            webhook,
            headers,
            smtp,
            from: email.remove("from"),
            to: email.remove("to").map(split_recipients).map(Recipients::Many),
            user: email.remove("user"),
            password: email.remove("password"),
            tls: email.remove("tls"),
            ca: email.remove("ca"),
            interval_s,
            deadline_s,
        }
    }
}

fn is_smtp_url(url: &str) -> bool {
    url.starts_with("smtp://") || url.starts_with("smtps://")
}

fn default_interval_s() -> u64 {
    3600
}

fn default_deadline_s() -> u64 {
    30
}

impl HookConfig {
    /// Returns the settings of an e-mail hook, or `None` for another kind of hook.
    pub(crate) fn email(&self) -> Option<Result<EmailConfig>> {
        is_smtp_url(&self.webhook).then(|| EmailConfig::parse(&self.webhook, &self.headers))
    }

    /// Validates the hook.
    ///
    /// # Errors
    /// Returns a user-facing description of the first problem.
    pub fn check(&self) -> Result<(), String> {
        if self.on.is_empty() {
            let kinds = AlarmKind::ALL.map(AlarmKind::as_str).join(", ");
            return Err(format!(
                "a hook's `on` must name at least one alarm; valid alarms: {kinds}"
            ));
        }

        self.check_destination()?;
        if !self.command.is_empty() && !self.headers.is_empty() {
            return Err("a hook's `headers` require a webhook".into());
        }

        for (name, value) in &self.headers {
            let is_reference = value.starts_with("env:") || value.starts_with("file:/");
            if !is_reference && name.eq_ignore_ascii_case("authorization") {
                return Err(
                    "keep the Authorization value out of cairn.toml; use env:NAME or file:/PATH"
                        .into(),
                );
            }
        }

        if self.deadline_s == 0 || self.deadline_s > MAX_DEADLINE_S {
            return Err(format!("a hook's deadline_s must be from 1 to {MAX_DEADLINE_S}"));
        }
        Ok(())
    }

    /// Checks that the hook has exactly one destination, and that it is well-formed.
    fn check_destination(&self) -> Result<(), String> {
        if let Some(program) = self.command.first() {
            if !self.webhook.is_empty() {
                return Err("a hook has a command or a webhook, not both".into());
            }
            if !program.starts_with('/') {
                return Err(format!(
                    "hook command `{program}` must be an absolute path, because hooks run in /"
                ));
            }
            return Ok(());
        }

        if self.webhook.is_empty() {
            return Err("a hook needs a `command`, a `webhook`, or `smtp` for e-mail".into());
        }
        if self.email().transpose()?.is_some() {
            return Ok(());
        }

        let schemes = ["https://", "http://", "env:", "file:/"];
        if !schemes.iter().any(|scheme| self.webhook.starts_with(scheme)) {
            return Err("a webhook must be a URL (https://..), env:NAME or file:/PATH".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<(), String> {
        toml::from_str::<HookConfig>(text).map_err(|e| e.to_string())?.check()
    }

    #[test]
    fn invalid_hooks_report_the_cause() {
        check("on = [\"corrupt\"]\ncommand = [\"/bin/true\"]").unwrap();
        check("on = [\"cost\"]\nwebhook = \"https://x/\"\nheaders = { Authorization = \"env:X\" }")
            .unwrap();
        for (text, expected) in [
            ("on = []\ncommand = [\"/x\"]", "valid alarms: below_min"),
            ("on = [\"fire\"]\ncommand = [\"/x\"]", "backend_down"),
            ("on = [\"cost\"]", "needs a `command`"),
            ("on = [\"cost\"]\ncommand = [\"x\"]", "must be an absolute path"),
            ("on = [\"cost\"]\ncommand = [\"/x\"]\nwebhook = \"http://x\"", "not both"),
            ("on = [\"cost\"]\nwebhook = \"ftp://x\"", "https://"),
            ("on = [\"cost\"]\ncommand = [\"/x\"]\nheaders = { A = \"b\" }", "require a webhook"),
            (
                "on = [\"cost\"]\nwebhook = \"https://x\"\nheaders = { authorization = \"y\" }",
                "env:NAME",
            ),
            ("on = [\"cost\"]\ncommand = [\"/x\"]\ndeadline_s = 0", "1 to 3600"),
            ("on = [\"cost\"]\ncommand = [\"/x\"]\nrate = 1", "unknown field"),
        ] {
            let error = check(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
