//! `[[hooks]]`: where alerts are delivered.
//!
//! A hook runs a command, posts to a webhook, or sends an e-mail. Each kind has keys of its own, and
//! [`HookConfig::check`] rejects a table that mixes them.

use std::collections::BTreeMap;

use cairnfs_base::types::error::Result;
use cairnfs_replication::AlarmKind;
use serde::{Deserialize, Deserializer, Serialize};

use super::email::{EmailConfig, SMTP_URL_FORM};

/// The longest timeout for one delivery, in seconds.
const MAX_DEADLINE_S: u64 = 3600;

/// `[[hooks]]`: a command, a webhook or the e-mail recipients that receive alerts.
// The nodes of a cluster identify a hook by a digest of its serialized form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HookConfig {
    /// The kinds of alert to deliver.
    pub on: Vec<AlarmKind>,
    /// A program and its arguments. It receives the alert as JSON on standard input.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// URL to which the alert is posted as JSON. Use `env:NAME` or `file:PATH` for a secret URL.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub webhook: String,
    /// HTTP headers for the webhook. Use `env:NAME` or `file:PATH` for secret values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<String, String>,
    /// URL of the server that sends the e-mail.
    #[serde(default, deserialize_with = "server_url", skip_serializing_if = "Option::is_none")]
    pub smtp: Option<String>,
    /// The sender's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The recipients. An entry may hold several addresses, separated by commas.
    #[serde(default, deserialize_with = "recipients", skip_serializing_if = "Option::is_none")]
    pub to: Option<Vec<String>>,
    /// The user name at the SMTP server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Where that user's password is kept: `file:/PATH`, `env:NAME` or `command:TEXT`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// The encryption of the connection: `starttls`, `implicit` or `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<String>,
    /// A PEM file of certificate authorities to trust instead of the system's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// Minimum seconds between deliveries of alerts with the same kind and subject.
    #[serde(default = "default_interval_s")]
    pub interval_s: u64,
    /// Timeout for one delivery, in seconds.
    #[serde(default = "default_deadline_s")]
    pub deadline_s: u64,
}

/// Reads `smtp` as a URL with a scheme in lower case. A bare host means `smtp://`.
fn server_url<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    let Some(server) = Option::<String>::deserialize(input)? else { return Ok(None) };
    let server = server.trim();
    let (scheme, address) = server.split_once("://").unwrap_or(("smtp", server));
    Ok(Some(format!("{}://{address}", scheme.to_ascii_lowercase())))
}

/// Reads `to`, which is a text or a list of texts, as one entry for each line.
fn recipients<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "`to` must be an e-mail address or a list of them")]
    enum Recipients {
        One(String),
        Many(Vec<String>),
    }

    let texts = match Option::<Recipients>::deserialize(input)? {
        None => return Ok(None),
        Some(Recipients::One(text)) => vec![text],
        Some(Recipients::Many(texts)) => texts,
    };
    Ok(Some(texts.iter().flat_map(|text| text.split('\n')).map(str::to_owned).collect()))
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
        self.smtp.as_ref().map(|url| EmailConfig::parse(url, self))
    }

    /// Returns a hook for the alerts `on`, which still needs its destination.
    #[doc(hidden)]
    #[must_use]
    pub fn for_alerts(on: Vec<AlarmKind>) -> Self {
        Self {
            on,
            command: Vec::new(),
            webhook: String::new(),
            headers: BTreeMap::new(),
            smtp: None,
            from: None,
            to: None,
            user: None,
            password: None,
            tls: None,
            ca: None,
            interval_s: default_interval_s(),
            deadline_s: default_deadline_s(),
        }
    }

    /// Returns whether the hook gets no alarms, but is called every `interval_s` while the volume
    /// is `ok`.
    #[must_use]
    pub fn is_heartbeat(&self) -> bool {
        self.on.contains(&AlarmKind::Heartbeat)
    }

    /// Validates the hook.
    ///
    /// # Errors
    /// Returns a user-facing description of the first problem.
    pub fn check(&self) -> Result<(), String> {
        self.check_email_keys()?;
        if self.on.is_empty() {
            let kinds = AlarmKind::ALL.map(AlarmKind::as_str).join(", ");
            return Err(format!(
                "a hook's `on` must name at least one alarm; valid alarms: {kinds}"
            ));
        }

        self.check_destination()?;
        if self.is_heartbeat()
            && (self.on.len() > 1 || self.webhook.is_empty() || self.interval_s == 0)
        {
            return Err("a heartbeat needs a `webhook`, an `interval_s` and no other alarm".into());
        }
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

    /// Checks that the keys of an e-mail hook are not mixed with those of another kind.
    fn check_email_keys(&self) -> Result<(), String> {
        if let Some(url) = &self.smtp {
            if !self.command.is_empty() || !self.webhook.is_empty() {
                return Err("a hook has only one of `command`, `webhook` and `smtp`".into());
            }
            if !self.headers.is_empty() {
                return Err("a hook's `headers` require a webhook".into());
            }
            return if is_smtp_url(url) { Ok(()) } else { Err(SMTP_URL_FORM.into()) };
        }
        if is_smtp_url(&self.webhook) {
            return Err("an SMTP server goes in a hook's `smtp` key, not in `webhook`".into());
        }

        let email_keys = [
            ("from", self.from.is_some()),
            ("to", self.to.is_some()),
            ("user", self.user.is_some()),
            ("password", self.password.is_some()),
            ("tls", self.tls.is_some()),
            ("ca", self.ca.is_some()),
        ];
        if let Some((key, _)) = email_keys.into_iter().find(|(_, is_set)| *is_set) {
            return Err(format!("a hook's `{key}` requires `smtp`, the server that sends e-mail"));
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

        if self.email().transpose()?.is_some() {
            return Ok(());
        }
        if self.webhook.is_empty() {
            return Err("a hook needs a `command`, a `webhook`, or `smtp` for e-mail".into());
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
