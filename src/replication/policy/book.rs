//! Maps the policy numbers in content records to effective policies.
//!
//! A *definition* is a named policy. The text of a rule is a list of `key=value` parts, optionally
//! preceded by the name of a definition. An *expression* is the `;`-separated list of rules from
//! the root down. A rule from the mount options is listed first and starts with `@`.
//!
//! Records store expression numbers, so changing a definition or the volume's default policy
//! affects all contents at once, without a tree walk. This module performs no I/O: the caller that
//! requests a new number persists it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use cairnfs_base::types::{BackendId, printable};
use cairnfs_metadata::Succession;
use parking_lot::{Mutex, RwLock};

use super::syntax::{canonical_rule, split_rule};
use super::text::MAX_TEXT_BYTES;
use super::{InvalidPolicy, Policy, TierClock};

/// The number of the empty expression, which stands for the volume's default policy.
const DEFAULT_NUMBER: u32 = 0;
/// Maximum number of expressions, all of which are held in memory.
const MAX_EXPRESSIONS: usize = 16_384;
/// Maximum total size of all expressions, in bytes.
const MAX_TOTAL_BYTES: usize = 8 << 20;
/// Maximum size of one expression, in bytes. A longer one first drops the rules that a later named
/// policy overrides.
const MAX_EXPRESSION_BYTES: usize = 8 << 10;
/// Capacity of the cache of merged policies.
const MAX_CACHED_MERGES: usize = 4096;
/// Maximum policy numbers per content. Beyond it, only the strictest are kept.
pub(crate) const MAX_POLICIES_PER_CONTENT: usize = 16;
/// Maximum number of rules with a problem that are logged, once each.
const MAX_LOGGED_RULES: usize = 256;
/// Maximum named policies per volume.
const MAX_DEFINITIONS: usize = 1024;
/// Maximum length of a policy name, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// A named policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Definition {
    /// The definition's source text.
    pub text: String,
    /// The definition applied on top of the volume's default policy.
    pub policy: Policy,
}

/// Error returned when the volume cannot store another distinct policy expression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the volume has too many different policies ({MAX_EXPRESSIONS}); define one by name (`cairn policy define`) and reuse it"
)]
pub struct TooManyPolicies;

/// The result of applying a sequence of rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The effective policy.
    pub policy: Policy,
    /// For each rule, the policy after applying it, and its problem if it has an undefined name or
    /// contradicts what it inherits.
    pub steps: Vec<(Policy, Option<String>)>,
}

/// A numbered expression, and the policy that it currently resolves to.
struct Entry {
    expression: String,
    policy: Arc<Policy>,
}

/// The result of applying one rule.
pub(super) struct AppliedRule {
    pub policy: Policy,
    /// The name that the rule starts with, if it has no definition.
    undefined_name: Option<String>,
    /// How the rule contradicts what it inherits.
    pub contradiction: Option<InvalidPolicy>,
}

impl AppliedRule {
    fn inheriting(policy: &Policy) -> Self {
        Self { policy: policy.clone(), undefined_name: None, contradiction: None }
    }

    /// Applies `parts`. They hold even if they contradict the policy so far, which can happen
    /// without a command that could be refused: after a move, or an edit of `cairn.toml`.
    fn overridden_by(self, parts: &str) -> Self {
        match self.policy.overridden_by(parts) {
            Ok(policy) => Self { policy, ..self },
            Err(error) => Self {
                policy: self.policy.yielding_to(parts).unwrap_or(self.policy),
                undefined_name: self.undefined_name,
                contradiction: Some(error),
            },
        }
    }

    /// Describes why the result is not simply the rule on top of what it inherits.
    fn problem(&self) -> Option<String> {
        let undefined = self
            .undefined_name
            .iter()
            .map(|name| format!("policy `{name}` is not defined; the inherited policy applies"));
        let contradiction = self
            .contradiction
            .iter()
            .map(|error| format!("the rule contradicts what it inherits: {}", error.reason));
        let problems: Vec<String> = undefined.chain(contradiction).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }
}

/// A policy and the number of its expression.
struct NumberedPolicy {
    number: u32,
    policy: Arc<Policy>,
}

/// The state of a [`PolicyBook`], behind its lock.
#[derive(Default)]
struct Inner {
    /// The volume's default policy.
    base: Arc<Policy>,
    definitions: BTreeMap<String, Definition>,
    /// The expressions by number.
    entries: BTreeMap<u32, Entry>,
    /// The number of each expression in `entries`.
    numbers: HashMap<String, u32>,
    /// The total size of all expressions.
    bytes: usize,
    /// A cache of the merged policy for each list of numbers.
    merged: HashMap<Vec<u32>, Arc<Policy>>,
    /// Whether any policy has a tier rule based on access time.
    uses_access_time: bool,
    /// The backends that have taken the place of others. Every resolved policy includes them.
    successions: Vec<Succession>,
}

/// Returns whether a tier rule of `policy` measures age from the last read.
fn has_access_time_rule(policy: &Policy) -> bool {
    policy.tiers.iter().any(|rule| rule.by == TierClock::Access)
}

/// A volume's policies, indexed by name and by number.
#[derive(Default)]
pub struct PolicyBook {
    inner: RwLock<Inner>,
    /// Serializes the allocation of numbers.
    allocation: Mutex<()>,
    /// The rules whose problem has been logged.
    logged: Mutex<BTreeSet<String>>,
}

/// Checks that `name` is a valid policy name.
///
/// # Errors
/// Returns an error that describes the accepted syntax.
pub fn check_name(name: &str) -> Result<(), InvalidPolicy> {
    let allowed =
        |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_' | b'.');
    let starts_with_letter = name.bytes().next().is_some_and(|b| b.is_ascii_lowercase());
    if starts_with_letter && name.len() <= MAX_NAME_BYTES && name.bytes().all(allowed) {
        return Ok(());
    }

    Err(InvalidPolicy {
        text: printable(name),
        reason: format!(
            "a name must have 1 to {MAX_NAME_BYTES} characters from a-z, 0-9, `-`, `_` and `.`, and begin with a letter"
        ),
    })
}

/// Validates a definition and returns it applied on top of `base`.
///
/// # Errors
/// Returns `InvalidPolicy` if the name is invalid, or if the text refers to another definition or
/// is not a valid policy.
pub fn check_definition(base: &Policy, name: &str, text: &str) -> Result<Policy, InvalidPolicy> {
    check_name(name)?;
    if let Some(other) = definition_name(text) {
        let reason =
            format!("`{other}` is not key=value; a definition cannot refer to another policy");
        return Err(InvalidPolicy { text: printable(text), reason });
    }
    base.overridden_by_input(text)
}

/// Removes empty parts and the whitespace around parts.
fn normalize_rule(rule: &str) -> String {
    let parts = rule.split(',').map(str::trim).filter(|part| !part.is_empty());
    parts.collect::<Vec<_>>().join(",")
}

/// Returns the name of the definition that a rule starts with, if any.
fn definition_name(rule: &str) -> Option<&str> {
    let (name, _) = split_rule(rule);
    name
}

/// Joins the mount's rule and the rules from the root down into one expression.
#[must_use]
pub fn expression(mount: &str, rules: &[String]) -> String {
    let mut sequence = Vec::new();
    let mount = normalize_rule(mount);
    if !mount.is_empty() {
        sequence.push(format!("@{mount}"));
    }

    // A valid rule never contains a separator.
    let rules =
        rules.iter().filter(|rule| !rule.contains([';', '@'])).map(|rule| normalize_rule(rule));
    sequence.extend(rules.filter(|rule| !rule.is_empty()));
    sequence.dedup();

    shorten(&mut sequence);
    sequence.join(";")
}

/// Drops and merges rules until their expression fits [`MAX_EXPRESSION_BYTES`], or only one is
/// left.
fn shorten(sequence: &mut Vec<String>) {
    let length = |sequence: &[String]| sequence.iter().map(|rule| rule.len() + 1).sum::<usize>();
    if length(sequence) > MAX_EXPRESSION_BYTES
        && let Some(last_named) = sequence.iter().rposition(|rule| definition_name(rule).is_some())
    {
        // A named policy overrides all earlier rules, except the mount's.
        let has_mount_rule = sequence[0].starts_with('@');
        let first_dropped = usize::from(has_mount_rule).min(last_named);
        sequence.drain(first_dropped..last_named);
    }

    while length(sequence) > MAX_EXPRESSION_BYTES && sequence.len() > 1 {
        // Merge the last two rules; the later one wins for keys that both set.
        let last = sequence.pop().unwrap_or_default();
        if let Some(rule) = sequence.last_mut() {
            *rule = join_rules(rule, &last);
        }
    }
}

/// Merges two rules into one. Where both set a key, `second` wins.
fn join_rules(first: &str, second: &str) -> String {
    let key = |part: &str| part.split_once('=').map(|(key, _)| key.to_owned());
    let later: BTreeSet<String> = second.split(',').filter_map(key).collect();
    let earlier = first.split(',').filter(|part| key(part).is_none_or(|key| !later.contains(&key)));
    normalize_rule(&earlier.chain([second]).collect::<Vec<_>>().join(","))
}

impl Inner {
    /// Applies a rule to the inherited policy, or to `base` if it starts with a defined name.
    fn apply_rule(&self, base: &Policy, inherited: &Policy, rule: &str) -> AppliedRule {
        let (name, parts) = split_rule(rule);
        let start = match name.and_then(|name| self.definitions.get(name)) {
            Some(definition) => AppliedRule::inheriting(base).overridden_by(&definition.text),
            None => AppliedRule {
                undefined_name: name.map(str::to_owned),
                ..AppliedRule::inheriting(inherited)
            },
        };
        let applied = start.overridden_by(parts);
        AppliedRule { policy: applied.policy.with_successors(&self.successions), ..applied }
    }

    /// Returns the effective policy of an expression.
    fn resolve(&self, expression: &str) -> Policy {
        let mut rules = expression.split(';').filter(|rule| !rule.is_empty()).peekable();
        let mut base = (*self.base).clone();
        if let Some(mount) = rules.peek().and_then(|rule| rule.strip_prefix('@')) {
            base = AppliedRule::inheriting(&base).overridden_by(mount).policy;
            base = base.with_successors(&self.successions);
            rules.next();
        }
        rules.fold(base.clone(), |policy, rule| self.apply_rule(&base, &policy, rule).policy)
    }

    /// Adds the successors to the default and named policies, and resolves every expression again.
    fn refresh(&mut self) {
        self.base = Arc::new(Policy::clone(&self.base).with_successors(&self.successions));
        for Definition { policy, .. } in self.definitions.values_mut() {
            *policy = policy.clone().with_successors(&self.successions);
        }
        self.merged.clear();
        self.uses_access_time = has_access_time_rule(&self.base);

        for (number, expression) in self.expressions() {
            let policy = Arc::new(self.resolve(&expression));
            self.uses_access_time |= has_access_time_rule(&policy);
            if let Some(entry) = self.entries.get_mut(&number) {
                entry.policy = policy;
            }
        }
    }

    /// Returns a copy of every expression, with its number.
    fn expressions(&self) -> Vec<(u32, String)> {
        self.entries.iter().map(|(number, entry)| (*number, entry.expression.clone())).collect()
    }

    fn policy_numbered(&self, number: u32) -> Option<Arc<Policy>> {
        match number {
            DEFAULT_NUMBER => Some(Arc::clone(&self.base)),
            _ => self.entries.get(&number).map(|entry| Arc::clone(&entry.policy)),
        }
    }

    /// Returns the policies of `numbers`, strictest first.
    fn by_strictness(&self, numbers: &[u32]) -> Vec<NumberedPolicy> {
        let mut policies: Vec<_> = numbers
            .iter()
            .filter_map(|&number| {
                Some(NumberedPolicy { number, policy: self.policy_numbered(number)? })
            })
            .collect();
        policies.sort_by_key(|NumberedPolicy { number, policy }| {
            (Reverse(policy.min), Reverse(policy.target), *number)
        });
        policies.dedup_by_key(|entry| entry.number);
        policies
    }

    /// Merges the policies of `numbers`, as [`PolicyBook::of`] describes.
    fn merge(&self, numbers: &[u32]) -> Arc<Policy> {
        let policies = self.by_strictness(numbers);
        let Some((strictest, others)) = policies.split_first() else {
            return Arc::clone(&self.base);
        };

        let mut merged = Policy::clone(&strictest.policy);
        for NumberedPolicy { policy, .. } in others {
            merged.min = merged.min.max(policy.min);
            merged.target = merged.target.max(policy.target);
            merged.max = merged.max.max(policy.max);
            merged.distinct = merged.distinct.max(policy.distinct);
            merged.exclude.retain(|id| policy.exclude.contains(id));
            merged.prefer.extend(policy.prefer.iter().cloned());
        }

        merged.prefer.retain(|id| !merged.exclude.contains(id));
        Arc::new(merged)
    }

    /// Resolves an expression, and stores it under `number`.
    fn insert(&mut self, number: u32, expression: String) {
        let policy = Arc::new(self.resolve(&expression));
        self.bytes += expression.len();
        self.uses_access_time |= has_access_time_rule(&policy);
        self.numbers.insert(expression.clone(), number);
        self.entries.insert(number, Entry { expression, policy });
    }
}

impl PolicyBook {
    /// Creates a book from the persisted expressions.
    #[must_use]
    pub fn new(expressions: Vec<(u32, String)>) -> Self {
        let mut inner = Inner::default();
        for (number, expression) in expressions {
            inner.insert(number, expression);
        }
        Self { inner: RwLock::new(inner), ..Self::default() }
    }

    /// Replaces the volume's default policy and its definitions, and resolves every expression
    /// again.
    ///
    /// # Errors
    /// Returns `InvalidPolicy` if a definition is invalid or there are too many. The book is then
    /// unchanged.
    pub fn define(
        &self,
        base: &Policy,
        definitions: &BTreeMap<String, String>,
    ) -> Result<(), InvalidPolicy> {
        if definitions.len() > MAX_DEFINITIONS {
            let reason = format!("{} definitions; at most {MAX_DEFINITIONS}", definitions.len());
            return Err(InvalidPolicy { text: "[policies]".into(), reason });
        }

        let mut checked = BTreeMap::new();
        for (name, text) in definitions {
            let text = canonical_rule(text);
            let policy = check_definition(base, name, &text).map_err(|error| InvalidPolicy {
                text: format!("{name}: {}", error.text),
                reason: error.reason,
            })?;
            checked.insert(name.clone(), Definition { text, policy });
        }

        let mut inner = self.inner.write();
        inner.base = Arc::new(base.clone());
        inner.definitions = checked;
        inner.refresh();
        drop(inner);
        self.logged.lock().clear();
        Ok(())
    }

    /// Makes every policy that names a replaced backend apply to its successor too.
    pub(crate) fn set_successions(&self, successions: Vec<Succession>) {
        let mut inner = self.inner.write();
        if inner.successions != successions {
            inner.successions = successions;
            inner.refresh();
        }
    }

    /// Returns `policy` with the successors of the backends that it names.
    pub fn with_successors(&self, policy: Policy) -> Policy {
        policy.with_successors(&self.inner.read().successions)
    }

    /// Returns whether another backend has taken the place of `id`.
    pub fn has_successor(&self, id: &BackendId) -> bool {
        self.inner.read().successions.iter().any(|succession| succession.old == *id)
    }

    /// Returns a copy of the book with a different default policy and definitions, to preview a
    /// change.
    ///
    /// # Errors
    /// Fails like [`PolicyBook::define`].
    pub fn tried(
        &self,
        base: &Policy,
        definitions: &BTreeMap<String, String>,
    ) -> Result<Self, InvalidPolicy> {
        let inner = self.inner.read();
        let book = Self::new(inner.expressions());
        book.set_successions(inner.successions.clone());
        book.define(base, definitions)?;
        Ok(book)
    }

    /// Returns the volume's default policy.
    #[must_use]
    pub fn base(&self) -> Arc<Policy> {
        Arc::clone(&self.inner.read().base)
    }

    /// Returns the named policies.
    #[must_use]
    pub fn definitions(&self) -> BTreeMap<String, Definition> {
        self.inner.read().definitions.clone()
    }

    /// Returns the names that expressions use but that have no definition. Some may be obsolete,
    /// because an expression is retained after no file uses it.
    #[must_use]
    pub fn undefined(&self) -> BTreeSet<String> {
        let inner = self.inner.read();
        let rules = inner.entries.values().flat_map(|entry| entry.expression.split(';'));
        let names = rules.filter_map(definition_name).filter(|name| !name.starts_with('@'));
        names.filter(|name| !inner.definitions.contains_key(*name)).map(str::to_owned).collect()
    }

    /// Returns whether no rule has ever been used, so that every content has the default policy.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.inner.read().entries.is_empty()
    }

    /// Returns whether any policy depends on access times.
    #[must_use]
    pub fn counts_access(&self) -> bool {
        self.inner.read().uses_access_time
    }

    /// Returns the effective policy for a content's policy numbers. An empty list yields the
    /// default policy.
    ///
    /// Several policies merge into the highest `min`, `target` and `max`, the widest failure
    /// domain, the union of `prefer` and the intersection of `exclude`. The other fields are taken
    /// from the strictest policy by `(min, target)`, with ties resolved by the lowest number.
    #[must_use]
    pub fn of(&self, numbers: &[u32]) -> Arc<Policy> {
        let inner = self.inner.read();
        match numbers {
            [] => return Arc::clone(&inner.base),
            [number] => {
                // Treat an unknown number as if no policy were set.
                return inner.policy_numbered(*number).unwrap_or_else(|| Arc::clone(&inner.base));
            }
            _ => {}
        }

        if let Some(merged) = inner.merged.get(numbers) {
            return Arc::clone(merged);
        }
        drop(inner);

        let mut inner = self.inner.write();
        let merged = inner.merge(numbers);
        if inner.merged.len() >= MAX_CACHED_MERGES {
            inner.merged.clear();
        }
        inner.merged.insert(numbers.to_vec(), Arc::clone(&merged));
        merged
    }

    /// Returns the effective policy of every numbered expression, even if no file uses it now.
    pub fn all(&self) -> Vec<Arc<Policy>> {
        self.inner.read().entries.values().map(|entry| Arc::clone(&entry.policy)).collect()
    }

    /// Returns the expression that `number` stands for.
    #[must_use]
    pub fn expression_of(&self, number: u32) -> Option<String> {
        match number {
            DEFAULT_NUMBER => Some(String::new()),
            _ => self.inner.read().entries.get(&number).map(|entry| entry.expression.clone()),
        }
    }

    /// Returns the number of an expression. A new number is persisted through `persist` before it
    /// becomes visible.
    ///
    /// # Errors
    /// Fails with `TooManyPolicies` if the book is full and no existing number has the same
    /// effective policy. Also returns any error from `persist`.
    pub fn number_of<E: From<TooManyPolicies>>(
        &self,
        expression: &str,
        persist: impl FnOnce(u32, &str) -> Result<(), E>,
    ) -> Result<u32, E> {
        if expression.is_empty() {
            return Ok(DEFAULT_NUMBER);
        }

        let existing = || self.inner.read().numbers.get(expression).copied();
        if let Some(number) = existing() {
            return Ok(number);
        }

        // Another thread may have numbered the expression while this one waited for the lock.
        let _allocation = self.allocation.lock();
        if let Some(number) = existing() {
            return Ok(number);
        }

        let number = {
            let inner = self.inner.read();
            let full = inner.entries.len() >= MAX_EXPRESSIONS
                || inner.bytes + expression.len() > MAX_TOTAL_BYTES;
            if full {
                // Reuse the number of an expression that has the same effective policy.
                let policy = inner.resolve(expression);
                let same = inner.entries.iter().find(|(_, entry)| *entry.policy == policy);
                return same.map(|(number, _)| *number).ok_or_else(|| TooManyPolicies.into());
            }
            inner.entries.last_key_value().map_or(1, |(last, _)| last + 1)
        };
        persist(number, expression)?;

        let mut inner = self.inner.write();
        debug_assert!(!inner.entries.contains_key(&number), "a policy number was given out twice");
        inner.insert(number, expression.to_owned());
        Ok(number)
    }

    /// Truncates an overlong list to the strictest policies. Returns true if it was truncated.
    pub fn keep_strictest(&self, numbers: &mut Vec<u32>) -> bool {
        if numbers.len() <= MAX_POLICIES_PER_CONTENT {
            return false;
        }
        let policies = self.inner.read().by_strictness(numbers);
        *numbers =
            policies.into_iter().take(MAX_POLICIES_PER_CONTENT).map(|entry| entry.number).collect();
        numbers.sort_unstable();
        self.log_once("", "too many policies apply to the same content; keeping the strictest");
        true
    }

    /// Applies `rules`, root first, to `base` (the default policy plus the mount options). Each
    /// rule that has a problem is logged once.
    #[must_use]
    pub fn resolve(&self, base: &Policy, rules: &[String]) -> Resolved {
        let inner = self.inner.read();
        let mut policy = base.clone().with_successors(&inner.successions);
        let mut steps = Vec::with_capacity(rules.len());
        for rule in rules {
            let applied = inner.apply_rule(base, &policy, rule);
            let problem = applied.problem();
            if let Some(problem) = &problem {
                self.log_once(rule, problem);
            }
            policy = applied.policy;
            steps.push((policy.clone(), problem));
        }

        Resolved { policy, steps }
    }

    /// Applies one rule to the `inherited` policy, without mount options, and logs nothing.
    pub(super) fn apply(&self, inherited: &Policy, rule: &str) -> AppliedRule {
        let inner = self.inner.read();
        inner.apply_rule(&inner.base, inherited, rule)
    }

    fn log_once(&self, rule: &str, problem: &str) {
        let mut logged = self.logged.lock();
        if logged.len() < MAX_LOGGED_RULES && logged.insert(rule.to_owned()) {
            tracing::warn!(rule, problem, "a policy rule has a problem");
        }
    }

    /// Validates a new rule and returns it applied to the inherited policy.
    ///
    /// # Errors
    /// Returns `InvalidPolicy` if the rule names an undefined policy or is otherwise invalid.
    pub fn check_rule(
        &self,
        base: &Policy,
        inherited: &Policy,
        rule: &str,
    ) -> Result<Policy, InvalidPolicy> {
        let text = || printable(rule);
        if rule.len() > MAX_TEXT_BYTES {
            let reason = format!("{} bytes; at most {MAX_TEXT_BYTES}", rule.len());
            return Err(InvalidPolicy { text: "...".into(), reason });
        }

        let inner = self.inner.read();
        let (name, parts) = split_rule(rule);
        let name = name.map(str::to_ascii_lowercase);
        let name = name.as_deref();
        if let Some(name) = name.filter(|name| !inner.definitions.contains_key(*name)) {
            let known: Vec<&str> = inner.definitions.keys().map(String::as_str).collect();
            let known =
                if known.is_empty() { "none is".to_owned() } else { known.join(", ") + " are" };
            let reason = format!(
                "`{name}` is neither key=value (as in min=2,target=3) nor the name of a policy ({known} defined; create one with `cairn policy define`)"
            );
            return Err(InvalidPolicy { text: text(), reason });
        }

        let start = match name.and_then(|name| inner.definitions.get(name)) {
            Some(definition) => base.overridden_by(&definition.text)?,
            None => inherited.clone(),
        };
        match start.overridden_by_input(parts) {
            Ok(policy) => Ok(policy.with_successors(&inner.successions)),
            Err(error) => Err(InvalidPolicy { text: text(), ..error }),
        }
    }
}
