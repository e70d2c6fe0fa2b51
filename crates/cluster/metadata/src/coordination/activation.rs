//! The lock and the register of a journal pair, as its activation protocol reads them.

use journal_activation::register::{Adoption, FencingToken, Incarnation, Register, RegisterView};

use crate::state::State;

impl State {
    /// Reads a journal's register and lock holder from the metadata.
    pub fn register_view(&self, uid: &str) -> RegisterView {
        let reading = self.coordination_view(uid);
        let register = reading.register.and_then(|register| Register::from_signed(register.value));
        let incarnation =
            reading.register.map_or(reading.cluster_id, |register| register.incarnation);
        let adopted = reading.register.and_then(|register| register.adopted).and_then(|adopted| {
            let sequence = Register::from_signed(adopted.value)?.sequence();
            Some(Adoption { incarnation: Incarnation(adopted.incarnation), sequence })
        });
        let holder = reading.lock_token.map(FencingToken);
        RegisterView { register, incarnation: Incarnation(incarnation), adopted, holder }
    }
}
