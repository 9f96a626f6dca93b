//! Which policies a content has, as files come and go.

use std::collections::HashMap;
use std::sync::Arc;

use super::book::PolicyBook;
use crate::metadata::merge_policies;
use crate::replication::error::ReplicationError;
use crate::replication::replicator::Replicator;
use crate::types::Cid;

/// What a content's policies are to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// Numbers of the policies; none is the volume's own.
    pub numbers: Vec<u32>,
    /// These are all. Otherwise a content that several files have keeps what it has,
    /// too: who else asks for it is not known.
    pub whole: bool,
}

impl Replicator {
    /// The volume's policies by name and number.
    pub fn policies(&self) -> &Arc<PolicyBook> {
        &self.shared.policies
    }

    /// The number of an expression, kept before it is used.
    ///
    /// # Errors
    /// `TooManyPolicies`; of the metadata.
    pub fn policy_number(&self, expression: &str) -> Result<u32, ReplicationError> {
        self.shared.policies.number_of(expression, |number, text| {
            Ok(self.shared.namespace.keep_policy(number, text)?)
        })
    }

    /// Gives contents their policies, judges them and queues what is missing, in one
    /// transaction; returns those that several files have.
    ///
    /// # Errors
    /// Of the metadata.
    pub fn assign(&self, batch: &HashMap<Cid, Assignment>) -> Result<Vec<Cid>, ReplicationError> {
        let (shared, roots) = (&self.shared, batch.keys().copied().collect::<Vec<Cid>>());
        let places = shared.registry.places();
        let moment = shared.machine.moment(&places);
        let mut shared_roots = Vec::new();
        shared.namespace.update_contents(&roots, &mut |root, record, row| {
            let Some(Assignment { numbers, whole }) = batch.get(root) else { return };
            if record.refs > 1 {
                shared_roots.push(*root);
            }
            if *whole || record.refs <= 1 {
                record.policies.clone_from(numbers);
            } else {
                merge_policies(&mut record.policies, numbers);
            }
            shared.policies.keep_strictest(&mut record.policies);
            shared.machine.settle(root, record, row, &moment, None);
        })?;
        shared.submit(&roots);
        shared.waiters.notify(&roots);
        Ok(shared_roots)
    }
}
