//! Merges the fields of a settings request, in which one setting can have several names.
//!
//! A setting is either a key of the replication policy or a key of `cairn.toml`. [`SettingsPatch`]
//! collects the new values by key, rejects fields that contradict each other, and builds a single
//! [`SetSettings`] request.

use std::collections::BTreeMap;
use std::fmt::Display;

use cairnfs_base::types::printable;
use cairnfs_replication::Policy;
use cairnfs_volume::protocol::operations::settings::SetSettings;

use crate::api::error::{Problem, usage};

/// A requested value and the request field that holds it.
struct Assignment {
    field: String,
    value: String,
}

/// New values by policy key (`min`) or by `section.key` of `cairn.toml`.
#[derive(Default)]
pub(crate) struct SettingsPatch(BTreeMap<String, Assignment>);

/// Returns whether `key` belongs to the policy. The keys of `cairn.toml` all contain a dot.
fn is_policy_key(key: &str) -> bool {
    !key.contains('.')
}

/// Returns the value of one policy key in text form.
pub(crate) fn policy_part(policy: &Policy, key: &str) -> String {
    let part = policy.parts().into_iter().find(|(name, _)| *name == key);
    part.map(|(_, value)| value).unwrap_or_default()
}

/// Formats backend IDs as the text form of a policy does.
pub(crate) fn backend_list(mut ids: Vec<String>) -> String {
    ids.sort();
    ids.dedup();
    ids.join("/")
}

impl SettingsPatch {
    /// Records `value` for `key`. Fails if the key has a value that differs in more than case.
    fn insert(&mut self, field: &str, key: &str, value: String) -> Result<(), Problem> {
        if let Some(earlier) = self.0.get(key)
            && !earlier.value.eq_ignore_ascii_case(&value)
        {
            return Err(usage(format!(
                "`{}` sets {key} to `{}`, but `{field}` sets it to `{}`; send only one of them",
                earlier.field,
                printable(&earlier.value),
                printable(&value)
            )));
        }

        self.0.insert(key.to_owned(), Assignment { field: field.to_owned(), value });
        Ok(())
    }

    /// Sets `key` if `field` has a value. Fails if another field has set it to a different one.
    pub fn set(
        &mut self,
        field: &str,
        key: &str,
        value: Option<impl Display>,
    ) -> Result<(), Problem> {
        let Some(value) = value.map(|value| value.to_string()) else { return Ok(()) };
        // A separator would let the value set other keys of the policy.
        if is_policy_key(key) && value.contains([',', ';', '=']) {
            return Err(usage(format!("invalid value `{}` for {field}", printable(&value))));
        }
        self.insert(field, key, value)
    }

    /// Sets the keys in which `requested` differs from `current`.
    pub fn set_policy(
        &mut self,
        field: &str,
        requested: &Policy,
        current: &Policy,
    ) -> Result<(), Problem> {
        for ((key, value), (_, current_value)) in requested.parts().into_iter().zip(current.parts())
        {
            if value != current_value {
                self.insert(field, key, value)?;
            }
        }
        Ok(())
    }

    /// Builds the request, which takes the policy keys as one comma-separated text.
    pub fn into_request(self) -> SetSettings {
        let mut values = BTreeMap::new();
        let mut policy = Vec::new();
        for (key, Assignment { value, .. }) in self.0 {
            if is_policy_key(&key) {
                policy.push(format!("{key}={value}"));
            } else {
                values.insert(key, value);
            }
        }
        SetSettings { values, policy: policy.join(",") }
    }
}
