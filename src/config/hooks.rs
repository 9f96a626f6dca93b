//! `[[hooks]]`: where alerts are delivered.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::replication::AlarmKind;

/// `[[hooks]]`: a command or webhook that receives alerts.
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
    /// Minimum seconds between deliveries of alerts with the same kind and subject.
    #[serde(default = "an_hour")]
    pub interval_s: u64,
    /// Timeout for one delivery, in seconds.
    #[serde(default = "half_a_minute")]
    pub deadline_s: u64,
}

fn an_hour() -> u64 {
    3600
}

fn half_a_minute() -> u64 {
    30
}

impl HookConfig {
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
        match (self.command.first(), self.webhook.is_empty()) {
            (Some(_), false) => return Err("a hook has a command or a webhook, not both".into()),
            (None, true) => return Err("a hook needs a `command` or a `webhook`".into()),
            (Some(program), true) if !program.starts_with('/') => {
                return Err(format!(
                    "hook command `{program}` must be an absolute path, because hooks run in /"
                ));
            }
            (None, false) => {
                let schemes = ["https://", "http://", "env:", "file:/"];
                if !schemes.iter().any(|scheme| self.webhook.starts_with(scheme)) {
                    return Err(
                        "a webhook must be a URL (https://..), env:NAME or file:/PATH".into()
                    );
                }
            }
            (Some(_), true) => {}
        }
        if !self.command.is_empty() && !self.headers.is_empty() {
            return Err("a hook's `headers` require a webhook".into());
        }
        for (name, value) in &self.headers {
            let secret = value.starts_with("env:") || value.starts_with("file:/");
            if !secret && name.eq_ignore_ascii_case("authorization") {
                return Err(
                    "keep the Authorization value out of cairn.toml; use env:NAME or file:/PATH"
                        .into(),
                );
            }
        }
        if self.deadline_s == 0 || self.deadline_s > 3600 {
            return Err("a hook's deadline_s must be from 1 to 3600".into());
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
        for (text, wanted) in [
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
            assert!(error.contains(wanted), "{text}: {error}");
        }
    }
}
