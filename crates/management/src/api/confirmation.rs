//! Operator confirmation of journal operations that may lose messages.

use super::context::RequestContext;
use crate::http::error::{ApiError, ApiResult};

/// The `force`, `confirm` and `dry_run` fields of a request.
pub(super) struct Confirmation {
    /// The operator accepted the risks by setting `force` and naming the journal in `confirm`.
    pub(super) confirmed: bool,
    /// Report the effects without changing anything.
    pub(super) dry_run: bool,
}

impl Confirmation {
    /// Parses the fields from the request body.
    pub(super) fn from_request<N>(cx: &RequestContext<N>, journal: &str) -> ApiResult<Self> {
        let force = cx.body.bool_or("force", false)?;
        let confirm = cx.body.string_or("confirm", "")?;
        let dry_run = cx.body.bool_or("dry_run", false)?;
        Ok(Self { confirmed: force && confirm == journal, dry_run })
    }

    /// Checks that `action` may proceed.
    ///
    /// # Errors
    /// Returns 412 with the list of `risks` if the operator has not accepted them.
    pub(super) fn check(&self, action: &str, risks: &[String]) -> ApiResult<()> {
        if self.confirmed || self.dry_run || risks.is_empty() {
            return Ok(());
        }
        Err(ApiError::precondition_failed(format!(
            "nothing was changed: this would {action}.\n\
             {}\n\
             To accept these risks, repeat the request with force and the journal's name as \
             confirmation.",
            risks.iter().map(|risk| format!("- {risk}")).collect::<Vec<_>>().join("\n")
        )))
    }
}
