//! Runtime parameters and global parameters.

use std::sync::Arc;

use crate::objects::Name;
use crate::objects::parameter::{GlobalParameter, Parameter};
use crate::outcome::Outcome;
use crate::refusal::Result;
use crate::state::State;
use crate::state_machine::primitives::not_found;
use crate::store::record::Record;

impl State {
    pub(super) fn put_parameter(&mut self, parameter: Parameter, out: &mut Outcome) -> Result {
        self.require_vhost_mut(&parameter.vhost)?;
        let parameter = Arc::new(parameter);
        out.put_record(Record::Parameter(&parameter));
        out.created = self.insert_parameter(parameter);
        Ok(())
    }

    /// Returns `true` if the parameter is new.
    pub(crate) fn insert_parameter(&mut self, parameter: Arc<Parameter>) -> bool {
        let key = (Arc::clone(&parameter.component), Arc::clone(&parameter.name));
        let vhost = self.vhost_mut(&parameter.vhost).expect("the vhost was checked");
        vhost.charge(&*parameter);
        let replaced = vhost.parameters.insert(key, parameter);
        replaced.inspect(|old| vhost.release(&**old)).is_none()
    }

    pub(super) fn delete_parameter(
        &mut self,
        component: &Name,
        vhost: &Name,
        name: &Name,
        out: &mut Outcome,
    ) -> Result {
        let vhost_state = self.require_vhost_mut(vhost)?;
        let key = (Arc::clone(component), Arc::clone(name));
        let old =
            vhost_state.parameters.remove(&key).ok_or_else(|| not_found("parameter", name))?;
        vhost_state.release(&*old);
        out.deleted = true;
        out.delete_record(Record::Parameter(&old));
        Ok(())
    }

    pub(super) fn put_global_parameter(&mut self, parameter: GlobalParameter, out: &mut Outcome) {
        let parameter = Arc::new(parameter);
        out.put_record(Record::GlobalParameter(&parameter));
        let name = Arc::clone(&parameter.name);
        out.created = self.global_parameters.insert(name, parameter).is_none();
    }

    pub(super) fn delete_global_parameter(&mut self, name: &Name, out: &mut Outcome) -> Result {
        let old = self.global_parameters.remove(name);
        let old = old.ok_or_else(|| not_found("global parameter", name))?;
        out.deleted = true;
        out.delete_record(Record::GlobalParameter(&old));
        Ok(())
    }
}
