//! Renders form controls, each with a label, one line of help and its error.

use cairnfs_backends::Setting;
use maud::{Markup, html};

use super::components::{inline_code, sentence};
use super::fields::Fields;

/// The description of a form control. Its value and error come from [`Fields`].
#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub name: &'a str,
    label: &'a str,
    help: &'a str,
    example: Option<&'a str>,
    is_required: bool,
}

impl<'a> Input<'a> {
    pub const fn new(name: &'a str, label: &'a str, help: &'a str) -> Self {
        Self { name, label, help, example: None, is_required: false }
    }

    /// Describes the control for a setting in a backend's URL.
    pub fn of(setting: &Setting) -> Self {
        Self::new(setting.key, setting.label, setting.help).example(setting.example)
    }

    /// Sets the placeholder.
    pub const fn example(self, example: &'a str) -> Self {
        Self { example: Some(example), ..self }
    }

    pub const fn help(self, help: &'a str) -> Self {
        Self { help, ..self }
    }

    pub const fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    /// Renders a text field.
    pub fn text(self, fields: &Fields) -> Markup {
        self.input(fields, None)
    }

    /// Renders a field for a secret, whose value is never sent back.
    pub fn secret(self, fields: &Fields) -> Markup {
        let name = self.name;
        let control = html! {
            input id=(name) name=(name) type="password" required[self.is_required] autocomplete="off"
                aria-describedby=(self.described_by(fields)) aria-invalid=[fields.error(name).map(|_| "true")];
        };
        self.labelled(fields, &control)
    }

    /// Renders a field for a number from 1 to `max`.
    pub fn count(self, fields: &Fields, max: u8) -> Markup {
        self.input(fields, Some(max))
    }

    /// Renders a number field if there is a `max`, and a text field otherwise.
    fn input(self, fields: &Fields, max: Option<u8>) -> Markup {
        let name = self.name;
        let control = html! {
            input id=(name) name=(name) value=(fields.raw(name).unwrap_or_default())
                type=[max.map(|_| "number")] min=[max.map(|_| 1)] max=[max]
                placeholder=[self.example.map(|example| format!("e.g. {example}"))]
                required[self.is_required] autocomplete="off"
                aria-describedby=(self.described_by(fields))
                aria-invalid=[fields.error(name).map(|_| "true")]
                autofocus[fields.first_invalid() == Some(name)];
        };
        self.labelled(fields, &control)
    }

    /// Renders a drop-down list of (value, label) choices.
    pub fn select(self, fields: &Fields, choices: &[(&str, &str)]) -> Markup {
        let name = self.name;
        let control = html! {
            select id=(name) name=(name) aria-describedby=(self.described_by(fields))
                aria-invalid=[fields.error(name).map(|_| "true")] {
                @for (value, label) in choices {
                    option value=(value) selected[fields.value(name) == *value] { (label) }
                }
            }
        };
        self.labelled(fields, &control)
    }

    /// Renders one checkbox per value.
    pub fn checkboxes(self, fields: &Fields, values: &[String]) -> Markup {
        let chosen = fields.values_of(self.name);
        html! {
            fieldset aria-describedby=(self.described_by(fields)) {
                legend { (self.label) }
                @for value in values {
                    label.choice {
                        input type="checkbox" name=(self.name) value=(value)
                            checked[chosen.iter().any(|choice| choice == value)]
                            aria-invalid=[fields.error(self.name).map(|_| "true")];
                        " " (value)
                    }
                }
                (self.error_and_help(fields))
            }
        }
    }

    /// Returns the IDs of the control's error and help, for `aria-describedby`.
    fn described_by(self, fields: &Fields) -> String {
        let name = self.name;
        match fields.error(name) {
            Some(_) => format!("{name}-error {name}-help"),
            None => format!("{name}-help"),
        }
    }

    /// Wraps `control` with its label, its error and its help.
    fn labelled(self, fields: &Fields, control: &Markup) -> Markup {
        html! { div.field { label for=(self.name) { (self.label) } (control) (self.error_and_help(fields)) } }
    }

    fn error_and_help(self, fields: &Fields) -> Markup {
        html! {
            @if let Some(error) = fields.error(self.name) {
                p.error id={ (self.name) "-error" } role="alert" { (sentence(error)) }
            }
            p.help id={ (self.name) "-help" } { (inline_code(self.help)) }
        }
    }
}
