//! `crash-recovery`: SIGKILL at random times under a load of persistent, confirmed messages.

use e2e::load::CrashTest;
use e2e::node::NodeBuilder;

use crate::Measurement;

pub(crate) fn measure(rounds: usize, fanout: bool) -> Measurement {
    let mut node = NodeBuilder::new().start();
    let mut test = CrashTest::new(4, fanout);
    for _ in 0..rounds {
        test.run_round(&mut node);
    }
    let mut summary =
        format!("{}: {test}", if fanout { "fanout to two queues" } else { "independent queues" });
    if !test.is_valid() {
        summary.push_str(&test.details());
    }
    Measurement { summary, passed: test.is_valid() }
}
