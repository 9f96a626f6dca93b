//! Parses, formats and validates the text form of a policy, such as `min=2,target=3,level=QUORUM`.
//!
//! A text is a list of `key=value` parts that override the fields of an existing policy. Each value
//! is checked as it is parsed. The result is then checked as a whole, because a part can contradict
//! a field that was inherited.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::word::{closest, keyword};
use cairnfs_base::types::{BackendId, printable};

use super::syntax::{Pair, ensure_no_conflicting_keys, pairs};
use super::{
    Domain, InvalidPolicy, Level, OnDegraded, Policy, Strategy, TierClock, TierRule, WaitOn,
};

/// Maximum replica count in a policy.
const MAX_COPIES: u8 = 100;
/// Maximum backends in each of a policy's lists.
const MAX_BACKENDS: usize = 64;
/// Maximum tier rules per policy. Validation examines every pair of their age boundaries.
const MAX_TIERS: usize = 8;
/// Maximum length of a policy text in bytes, well above any realistic policy.
pub(crate) const MAX_TEXT_BYTES: usize = 2048;
/// Maximum length of a tier name, in bytes.
const MAX_TIER_NAME_BYTES: usize = 32;
/// Maximum backend weight.
const MAX_WEIGHT: u32 = 1_000_000;

/// The number of leading keys that are printed even if they have their default value.
const ALWAYS_PRINTED_KEYS: usize = 6;

const COUNT_KEYS: [&str; 3] = ["min", "target", "max"];

const LEVELS: &[(&str, Level)] = &[
    ("LOCAL_DURABILITY", Level::LocalDurability),
    ("LOCAL", Level::LocalDurability),
    ("SINGLE", Level::Single),
    ("QUORUM", Level::Quorum),
    ("ALL", Level::All),
    ("TIERED", Level::Tiered),
    ("PROGRESSIVE", Level::Progressive),
];
const WAITS: &[(&str, WaitOn)] = &[("close", WaitOn::Close), ("fsync", WaitOn::Fsync)];
const DEGRADED_ACTIONS: &[(&str, OnDegraded)] =
    &[("queue", OnDegraded::Queue), ("fail", OnDegraded::Fail)];
const DOMAINS: &[(&str, Domain)] = &[
    ("device", Domain::Device),
    ("host", Domain::Host),
    ("site", Domain::Site),
    ("provider", Domain::Provider),
];
const STRATEGIES: &[(&str, Strategy)] = &[
    ("balanced", Strategy::Balanced),
    ("performance", Strategy::Performance),
    ("cost", Strategy::Cost),
    ("priority", Strategy::Priority),
    ("size", Strategy::Size),
    ("custom", Strategy::Custom),
];
const CLOCKS: &[(&str, TierClock)] = &[("age", TierClock::Age), ("access", TierClock::Access)];

/// The valid keys, as an error message lists them.
const KEYS: &str = "min, target, max, level, wait_on, on_degraded, distinct, strategy, weights, \
                    prefer, exclude or tiers";

/// Looks up a keyword, ignoring case. The error lists the accepted keywords.
fn parse_keyword<T: Copy>(key: &str, word: &str, words: &[(&str, T)]) -> Result<T> {
    if let Some((_, value)) = words.iter().find(|(name, _)| keyword(name) == keyword(word)) {
        return Ok(*value);
    }

    // `LOCAL` is only a short form of `LOCAL_DURABILITY`.
    let names: Vec<&str> =
        words.iter().map(|(name, _)| *name).filter(|name| *name != "LOCAL").collect();
    let (last, first) = names.split_last().unwrap_or((&"", &[]));
    Err(usage(format!("{key}={word}: use {} or {last}", first.join(", "))))
}

fn keyword_of<T: Copy + PartialEq>(value: T, words: &[(&'static str, T)]) -> &'static str {
    words.iter().find(|(_, known)| *known == value).map_or("", |(name, _)| name)
}

fn parse_count(key: &str, value: &str) -> Result<u8> {
    match value.parse::<u8>() {
        Ok(n) if (1..=MAX_COPIES).contains(&n) => Ok(n),
        _ => Err(usage(format!("{key}={value}: expected a number from 1 to {MAX_COPIES}"))),
    }
}

fn parse_backend(key: &str, id: &str) -> Result<BackendId> {
    id.parse().map_err(|e| usage(format!("{key}: {e}")))
}

/// Parses a backend list such as `a/b`, which may be empty.
fn parse_backends(key: &str, value: &str) -> Result<BTreeSet<BackendId>> {
    let ids: Result<BTreeSet<_>, _> =
        value.split('/').filter(|id| !id.is_empty()).map(|id| parse_backend(key, id)).collect();
    let ids = ids?;
    if ids.len() > MAX_BACKENDS {
        return Err(usage(format!("{key}: {} backends; at most {MAX_BACKENDS}", ids.len())));
    }
    Ok(ids)
}

/// Parses a weight list such as `a:3/b:1`, which may be empty.
fn parse_weights(value: &str) -> Result<BTreeMap<BackendId, u32>> {
    let mut weights = BTreeMap::new();
    for part in value.split('/').filter(|part| !part.is_empty()) {
        let bad = || {
            usage(format!(
                "weights: `{part}` is not BACKEND:NUMBER (0 to {MAX_WEIGHT}), as in a:3/b:1"
            ))
        };
        let (id, weight) = part.split_once(':').ok_or_else(bad)?;
        let weight = weight.parse().ok().filter(|n| *n <= MAX_WEIGHT).ok_or_else(bad)?;
        if weights.insert(parse_backend("weights", id)?, weight).is_some() {
            return Err(usage(format!("weights: `{id}` is listed twice")));
        }
    }

    if weights.len() > MAX_BACKENDS {
        return Err(usage(format!("weights: {} backends; at most {MAX_BACKENDS}", weights.len())));
    }
    Ok(weights)
}

fn parse_age(text: &str) -> Result<Duration> {
    let age = parse_duration(text)?;
    if age.subsec_nanos() > 0 {
        return Err(usage(format!("`{text}`: use whole seconds")));
    }
    Ok(age)
}

/// Formats an age without spaces, such as `1d12h`. The inverse of `parse_age`.
fn format_age(age: Duration) -> String {
    let mut remaining = age.as_secs();
    let mut parts = Vec::new();
    for (unit, seconds) in [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)] {
        if remaining >= seconds {
            parts.push(format!("{}{unit}", remaining / seconds));
            remaining %= seconds;
        }
    }
    if parts.is_empty() { "0s".into() } else { parts.concat() }
}

/// Parses a tier rule such as `ssd:1:until=30d` or `archive:1:after=90d:by=access`.
fn parse_tier(text: &str) -> Result<TierRule> {
    let mut parts = text.split(':');
    let name = parts.next().unwrap_or_default();
    let copies = parts.next().unwrap_or_default();
    let allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    if name.is_empty() || name.len() > MAX_TIER_NAME_BYTES || !name.bytes().all(allowed) {
        return Err(usage(format!(
            "tiers: `{text}` does not begin with the name of a tier, as in ssd:1:until=30d/disk:2"
        )));
    }

    let copies = parse_count(&format!("tiers: {name}"), copies)?;
    let mut rule = TierRule {
        tier: name.to_owned(),
        copies,
        after: Duration::ZERO,
        until: None,
        by: TierClock::Age,
    };

    for part in parts {
        let in_tier = |reason: Error| usage(format!("tiers: {name}: {reason}"));
        let option = part.split_once('=').map(|(key, value)| (keyword(key), value));
        match option.as_ref().map(|(key, value)| (key.as_str(), *value)) {
            Some(("after", value)) => rule.after = parse_age(value).map_err(in_tier)?,
            Some(("until", value)) => rule.until = Some(parse_age(value).map_err(in_tier)?),
            Some(("by", value)) => rule.by = parse_keyword("by", value, CLOCKS).map_err(in_tier)?,
            _ => {
                return Err(in_tier(usage(format!(
                    "`{part}` is not after=TIME, until=TIME or by=age|access"
                ))));
            }
        }
    }

    Ok(rule)
}

fn parse_tiers(value: &str) -> Result<Vec<TierRule>> {
    let rules: Vec<TierRule> = value
        .split('/')
        .filter(|part| !part.is_empty())
        .map(parse_tier)
        .collect::<Result<_, _>>()?;
    if rules.len() > MAX_TIERS {
        return Err(usage(format!("tiers: {} tiers; at most {MAX_TIERS}", rules.len())));
    }
    Ok(rules)
}

/// Returns which of [`COUNT_KEYS`] are among the `given` pairs.
fn given_counts(given: &[Pair]) -> [bool; 3] {
    COUNT_KEYS.map(|key| given.iter().any(|pair| pair.key == key))
}

/// The number of copies that the tier rules require for a file of some `age`, which was last read
/// `access` ago.
struct TierDemand {
    age: Duration,
    access: Duration,
    copies: u32,
}

fn join_list<T>(items: impl IntoIterator<Item = T>, text: impl Fn(T) -> String) -> String {
    items.into_iter().map(text).collect::<Vec<_>>().join("/")
}

impl fmt::Display for TierRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { tier, copies, after, until, by } = self;
        write!(f, "{tier}:{copies}")?;
        if !after.is_zero() {
            write!(f, ":after={}", format_age(*after))?;
        }

        if let Some(until) = until {
            write!(f, ":until={}", format_age(*until))?;
        }

        match by {
            TierClock::Age => Ok(()),
            TierClock::Access => write!(f, ":by={}", keyword_of(*by, CLOCKS)),
        }
    }
}

impl TierRule {
    /// Returns whether the rule applies to a content of this `age`, last read `access` ago.
    fn applies_at(&self, age: Duration, access: Duration) -> bool {
        let elapsed = match self.by {
            TierClock::Age => age,
            TierClock::Access => access,
        };
        self.after <= elapsed && self.until.is_none_or(|until| elapsed < until)
    }
}

impl Policy {
    /// Checks that `value` is valid for `key`. Does not check that it is consistent with other
    /// keys.
    #[doc(hidden)]
    pub fn check_option(key: &str, value: &str) -> Result<()> {
        let text = format!("{key}={value}");
        pairs(&text)?.iter().try_for_each(|Pair { key, value }| Self::default().set(key, value))
    }

    /// Returns this policy with the fields that `text` sets replaced. If `text` repeats a key, its
    /// last value applies, as in mount options.
    ///
    /// # Errors
    /// Returns [`InvalidPolicy`] if `text` cannot be parsed or the result is inconsistent.
    pub fn overridden_by(&self, text: &str) -> Result<Self, InvalidPolicy> {
        let invalid = |reason: String| InvalidPolicy { text: printable(text), reason };
        if text.len() > MAX_TEXT_BYTES {
            let reason = format!("{} bytes; at most {MAX_TEXT_BYTES}", text.len());
            return Err(InvalidPolicy { text: "...".into(), reason });
        }

        let mut policy = self.clone();
        let given = pairs(text).map_err(|error| invalid(error.into()))?;
        for Pair { key, value } in &given {
            policy.set(key, value).map_err(|error| invalid(error.into()))?;
        }

        match policy.describe_unordered_counts(&given).or_else(|| policy.describe_inconsistency()) {
            Some(reason) => Err(invalid(reason)),
            None => Ok(policy),
        }
    }

    /// Like [`Self::overridden_by`], for text that a user has just entered: a key with two values
    /// is an error.
    #[doc(hidden)]
    pub fn overridden_by_input(&self, text: &str) -> Result<Self, InvalidPolicy> {
        // Text that is too long is rejected by `overridden_by`, without being parsed.
        if text.len() <= MAX_TEXT_BYTES {
            ensure_no_conflicting_keys(text)
                .map_err(|reason| InvalidPolicy { text: printable(text), reason: reason.into() })?;
        }
        self.overridden_by(text)
    }

    /// Like [`Self::overridden_by`], but the inherited fields that contradict `text` give way to it.
    /// Only an exclusion stays, because it keeps data off a backend. Returns `None` if `text` is
    /// invalid whatever it inherits.
    pub(super) fn yielding_to(&self, text: &str) -> Option<Self> {
        let given = pairs(text).ok()?;
        let mut policy = self.clone();
        for Pair { key, value } in &given {
            policy.set(key, value).ok()?;
        }
        let is_given = |key: &str| given.iter().any(|pair| pair.key == key);

        [policy.min, policy.target, policy.max] = policy.nearest_ordered_counts(&given);
        policy.prefer.retain(|id| !policy.exclude.contains(id));
        if is_given("weights") && !policy.weights.is_empty() {
            policy.strategy = Strategy::Custom;
        } else if policy.strategy != Strategy::Custom {
            policy.weights.clear();
        }

        if is_given("tiers") {
            for TierDemand { copies, .. } in policy.tier_demands() {
                let copies = u8::try_from(copies).ok()?;
                policy.min = policy.min.min(copies.max(1));
                policy.max = policy.max.max(copies);
            }
        } else if policy.describe_tier_inconsistency().is_some() {
            policy.tiers.clear();
        }
        let has_tier_to_wait_for = policy.tiers.first().is_some_and(|tier| tier.after.is_zero());
        if policy.level == Level::Tiered && !has_tier_to_wait_for {
            policy.level = Level::default();
        }

        let problem =
            policy.describe_unordered_counts(&given).or_else(|| policy.describe_inconsistency());
        problem.is_none().then_some(policy)
    }

    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        match key {
            "min" => self.min = parse_count(key, value)?,
            "target" => self.target = parse_count(key, value)?,
            "max" => self.max = parse_count(key, value)?,
            "level" => self.level = parse_keyword(key, value, LEVELS)?,
            "wait_on" => self.wait_on = parse_keyword(key, value, WAITS)?,
            "on_degraded" => self.on_degraded = parse_keyword(key, value, DEGRADED_ACTIONS)?,
            "distinct" => self.distinct = parse_keyword(key, value, DOMAINS)?,
            "strategy" => self.strategy = parse_keyword(key, value, STRATEGIES)?,
            "weights" => self.weights = parse_weights(value)?,
            "prefer" => self.prefer = parse_backends(key, value)?,
            "exclude" => self.exclude = parse_backends(key, value)?,
            "tiers" => self.tiers = parse_tiers(value)?,
            _ => {
                let known = self.parts().map(|(known, _)| known);
                let guess = closest(key, known).map(|key| format!(" (did you mean `{key}`?)"));
                let guess = guess.unwrap_or_default();
                return Err(usage(format!("`{key}` is not a policy key{guess}: use {KEYS}")));
            }
        }

        Ok(())
    }

    /// Returns `min`, `target` and `max`, with each inherited count moved just far enough that it
    /// is in order with every `given` one.
    fn nearest_ordered_counts(&self, given: &[Pair]) -> [u8; 3] {
        let counts = [self.min, self.target, self.max];
        let is_given = given_counts(given);
        let mut nearest = counts;
        for given_index in (0..3).filter(|index| is_given[*index]) {
            for other in (0..3).filter(|index| !is_given[*index]) {
                let bound = if other < given_index { u8::min } else { u8::max };
                nearest[other] = bound(nearest[other], counts[given_index]);
            }
        }
        nearest
    }

    /// Returns an error message if `min <= target <= max` does not hold. The message marks the
    /// counts that are inherited rather than `given` by the user. If changing only those would
    /// restore the order, it suggests the nearest such values.
    fn describe_unordered_counts(&self, given: &[Pair]) -> Option<String> {
        let counts = [self.min, self.target, self.max];
        if counts.is_sorted() {
            return None;
        }

        let is_given = given_counts(given);
        let suggested = self.nearest_ordered_counts(given);
        let shown = [0, 1, 2].map(|index| {
            let origin = if is_given[index] { "" } else { " (inherited)" };
            format!("{}={}{origin}", COUNT_KEYS[index], counts[index])
        });

        let remedy = if suggested.is_sorted() {
            let needed =
                (0..3).filter(|index| is_given[*index] || suggested[*index] != counts[*index]);
            let parts: Vec<String> =
                needed.map(|index| format!("{}={}", COUNT_KEYS[index], suggested[index])).collect();
            format!("; write {}", parts.join(","))
        } else {
            String::new()
        };
        Some(format!("min <= target <= max does not hold for {}{remedy}", shown.join(", ")))
    }

    /// Returns a description of the first inconsistency and how to correct it, if there is one.
    fn describe_inconsistency(&self) -> Option<String> {
        if let Some(both) = self.prefer.intersection(&self.exclude).next() {
            return Some(format!("`{both}` is both preferred and excluded"));
        }
        if self.exclude.iter().any(BackendId::is_local) {
            return Some("exclude=local: every write lands in the local store first".into());
        }

        if !self.weights.is_empty() && self.strategy != Strategy::Custom {
            return Some("weights require strategy=custom; weights= clears them".into());
        }
        if self.level == Level::Tiered && self.tiers.is_empty() {
            return Some(
                "level=TIERED waits for the first tier: name tiers=NAME:COPIES/...".into(),
            );
        }
        self.describe_tier_inconsistency()
    }

    /// Like [`Self::describe_inconsistency`], for the tier rules. At every age, they must require
    /// between `min` and `max` copies.
    fn describe_tier_inconsistency(&self) -> Option<String> {
        for rule in &self.tiers {
            if rule.until.is_some_and(|until| until <= rule.after) {
                return Some(format!("tiers: {rule}: until= must be later than after="));
            }
        }

        let first = self.tiers.first()?;
        if self.level == Level::Tiered && !first.after.is_zero() {
            return Some(format!(
                "level=TIERED waits for the first tier, and {first} does not apply to new files"
            ));
        }

        for TierDemand { age, access, copies } in self.tier_demands() {
            let requirement = || {
                format!(
                    "tiers: {copies} copies are required for a file that is {} old and was read {} ago",
                    format_age(age),
                    format_age(access)
                )
            };
            if copies > u32::from(self.max) {
                return Some(format!("{}, above max={}", requirement(), self.max));
            }
            if copies < u32::from(self.min) {
                return Some(format!("{}, below min={}", requirement(), self.min));
            }
        }

        None
    }

    /// Returns what the tier rules require at each time at which that changes.
    fn tier_demands(&self) -> Vec<TierDemand> {
        if self.tiers.is_empty() {
            return Vec::new();
        }

        let mut boundaries = BTreeSet::from([Duration::ZERO]);
        for rule in &self.tiers {
            boundaries.insert(rule.after);
            boundaries.extend(rule.until);
        }

        let mut demands = Vec::new();
        for &age in &boundaries {
            // The time since the last access never exceeds the age.
            for &access in boundaries.range(..=age) {
                let wanted = self.tiers.iter().filter(|rule| rule.applies_at(age, access));
                let copies = wanted.map(|rule| u32::from(rule.copies)).sum();
                demands.push(TierDemand { age, access, copies });
            }
        }
        demands
    }

    /// Returns every key of the text form with its value.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, String); 12] {
        [
            ("min", self.min.to_string()),
            ("target", self.target.to_string()),
            ("max", self.max.to_string()),
            ("level", self.level.as_str().to_owned()),
            ("wait_on", keyword_of(self.wait_on, WAITS).to_owned()),
            ("on_degraded", keyword_of(self.on_degraded, DEGRADED_ACTIONS).to_owned()),
            ("distinct", keyword_of(self.distinct, DOMAINS).to_owned()),
            ("strategy", keyword_of(self.strategy, STRATEGIES).to_owned()),
            ("weights", join_list(&self.weights, |(id, weight)| format!("{id}:{weight}"))),
            ("prefer", join_list(&self.prefer, ToString::to_string)),
            ("exclude", join_list(&self.exclude, ToString::to_string)),
            ("tiers", join_list(&self.tiers, ToString::to_string)),
        ]
    }
}

impl FromStr for Policy {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::default().overridden_by_input(text)
    }
}

/// Always prints the first six keys, and the others only if they differ from the defaults.
impl fmt::Display for Policy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let default = Self::default().parts();
        for (index, (part, built_in)) in self.parts().iter().zip(&default).enumerate() {
            if index >= ALWAYS_PRINTED_KEYS && part == built_in {
                continue;
            }
            let comma = if index == 0 { "" } else { "," };
            let (key, value) = part;
            write!(f, "{comma}{key}={value}")?;
        }
        Ok(())
    }
}

/// Serializes an age in the same format as the text form.
pub(crate) mod age {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(age: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&super::format_age(*age))
    }

    pub(crate) fn deserialize<'d, D: Deserializer<'d>>(from: D) -> Result<Duration, D::Error> {
        super::parse_age(&String::deserialize(from)?).map_err(de::Error::custom)
    }
}

/// Like [`age`], for an optional age.
pub(crate) mod age_or_none {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    #[expect(clippy::ref_option, reason = "serde passes references")]
    pub(crate) fn serialize<S: Serializer>(
        age: &Option<Duration>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        age.map(super::format_age).serialize(to)
    }

    pub(crate) fn deserialize<'d, D: Deserializer<'d>>(
        from: D,
    ) -> Result<Option<Duration>, D::Error> {
        let text = Option::<String>::deserialize(from)?;
        text.map(|text| super::parse_age(&text).map_err(de::Error::custom)).transpose()
    }
}
