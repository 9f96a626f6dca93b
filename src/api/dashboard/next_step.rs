//! Turns the commands that a piece of advice suggests into links and buttons.
//!
//! The volume words its advice for the command line, with each command in backticks. The dashboard
//! shows that text, and below it the page or the button that does the same.

use axum::http::Method;
use cairnfs_base::types::path_in_url;
use maud::{Markup, html};

use super::view::View;
use crate::api::auth::Role::{self, Admin, Operator, Viewer};
use crate::api::auth::user_tokens::check_route;

/// The counterpart of a command in the dashboard.
#[derive(Debug, PartialEq)]
struct Control {
    label: String,
    url: String,
    /// The lowest role that may use it.
    role: Role,
    /// The fields that a button posts to `url`. A link has none.
    fields: Vec<(&'static str, String)>,
}

impl Control {
    fn link(label: impl Into<String>, url: impl Into<String>, role: Role) -> Self {
        Self { label: label.into(), url: url.into(), role, fields: Vec::new() }
    }

    fn button(label: impl Into<String>, url: impl Into<String>, role: Role, action: &str) -> Self {
        Self::link(label, url, role).with("do", action)
    }

    fn with(mut self, name: &'static str, value: &str) -> Self {
        self.fields.push((name, value.to_owned()));
        self
    }

    /// Returns the counterpart of the words after `cairn`, or `None` if they need a terminal.
    fn of_command(words: &[&str]) -> Option<Self> {
        let backend = |id: &str| format!("/backends/{}", path_in_url(id.as_bytes()));
        Some(match *words {
            ["backend", "add", ..] => Self::link("Add a backend", "/add-backend", Admin),
            ["backend", "recover", id, ..] => {
                Self::button(format!("Reconnect {id}"), backend(id), Operator, "recover")
            }
            ["backend", "read-only", id, "--off", ..] => {
                Self::button(format!("Make {id} writable"), backend(id), Admin, "writable")
            }
            ["backend", "replace" | "set", id, ..] if id != "ID" => {
                Self::link(format!("Show {id}"), backend(id), Viewer)
            }
            ["backend" | "doctor", ..] => Self::link("Show the backends", "/backends", Viewer),
            ["queue", "resume", "--backend", id, ..] => {
                Self::button(format!("Resume {id}"), backend(id), Operator, "resume")
            }
            ["queue", "resume", ..] => Self::button("Resume", "/activity", Operator, "resume"),
            ["queue" | "sync", ..] => Self::link("Show the queue", "/activity", Viewer),
            ["heal", "--off-machine", ..] => {
                Self::button("Copy off this machine", "/activity", Operator, "off-machine")
            }
            ["heal", ..] => Self::button("Repair now", "/activity", Operator, "heal"),
            ["gc", ..] => Self::button("Collect garbage", "/activity", Admin, "collect"),
            ["pin", "ls", "--state", state, ..] => {
                Self::link("Show the files", format!("/pins?state={state}"), Viewer)
            }
            ["pin", ..] | ["policy", "explain", ..] => {
                Self::link("Show the files", "/pins", Viewer)
            }
            ["policy", ..] => Self::link("Change the policy", "/policies", Admin),
            ["config", "set", setting, ..] if setting.starts_with("capacity.") => {
                Self::link("Change the settings", "/policies#maintenance", Admin)
            }
            ["schedule", "run", name, ..] => {
                Self::button(format!("Run {name} now"), "/backups", Operator, "run")
                    .with("schedule", name)
            }
            ["schedule" | "backup", ..] => Self::link("Show the backups", "/backups", Viewer),
            ["cluster", ..] => Self::link("Show the cluster", "/cluster", Viewer),
            ["events", "--kind", kind, ..] => {
                Self::link("Show the events", format!("/events?kind={kind}"), Viewer)
            }
            ["events", ..] => Self::link("Show the events", "/events", Viewer),
            _ => return None,
        })
    }

    fn is_allowed(&self, view: &View) -> bool {
        let method = if self.fields.is_empty() { Method::GET } else { Method::POST };
        let path = self.url.split(['?', '#']).next().unwrap_or_default();
        view.may(self.role) && check_route(&view.caller, &method, path).is_ok()
    }

    fn render(&self) -> Markup {
        html! {
            @if self.fields.is_empty() {
                a.button href=(self.url) { (self.label) }
            } @else {
                form method="post" action=(self.url) {
                    @for (name, value) in &self.fields { input type="hidden" name=(name) value=(value); }
                    button type="submit" { (self.label) }
                }
            }
        }
    }
}

/// Returns the distinct controls for the commands in `advice`.
fn controls_for(advice: &str) -> Vec<Control> {
    let mut controls = Vec::new();
    for code in advice.split('`').skip(1).step_by(2) {
        let words: Vec<&str> = code.split(' ').collect();
        if let ["cairn", words @ ..] = words.as_slice()
            && let Some(control) = Control::of_command(words)
            && !controls.contains(&control)
        {
            controls.push(control);
        }
    }
    controls
}

/// Renders the links and buttons for the commands in `advice` that the caller may use.
pub(super) fn controls(view: &View, advice: &str) -> Markup {
    let mut controls = controls_for(advice);
    controls.retain(|control| control.is_allowed(view));
    html! {
        @if !controls.is_empty() { div.actions { @for control in &controls { (control.render()) } } }
    }
}

/// Like [`controls`], but a step that has none leads to the events, which show its cause.
pub(super) fn controls_or_events(view: &View, advice: &str) -> Markup {
    let controls = controls(view, advice);
    if controls.0.is_empty() { self::controls(view, "`cairn events`") } else { controls }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_gets_one_control() {
        let advice = "Run `cairn heal --wait --volume /v` or `cairn heal`, then `cairn backend \
                      recover usb --volume /v`, `cairn umount` and `ls`.";
        let expected = [
            Control::button("Repair now", "/activity", Operator, "heal"),
            Control::button("Reconnect usb", "/backends/usb", Operator, "recover"),
        ];
        assert_eq!(controls_for(advice), expected);
    }
}
