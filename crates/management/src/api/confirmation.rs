//! Operator confirmation of journal operations that may lose messages.

use admin_api::body::journals::CopyRequest;

use crate::http::error::{ApiError, ApiResult};

/// Whether the operator accepted the risks, by setting `force` and naming the journal in `confirm`.
pub(super) fn is_confirmed(request: &CopyRequest, journal: &str) -> bool {
    request.force && request.confirm == journal
}

/// Checks that `action` may proceed.
///
/// # Errors
/// Returns 412 with the list of `risks` if the operator has not accepted them.
pub(super) fn check_confirmed(
    request: &CopyRequest,
    journal: &str,
    action: &str,
    risks: &[String],
) -> ApiResult<()> {
    if is_confirmed(request, journal) || request.dry_run || risks.is_empty() {
        return Ok(());
    }
    Err(ApiError::precondition_failed(format!(
        "nothing was changed: this would {action}.\n\
         - {}\n\
         To accept these risks, repeat the request with force and the journal's name as \
         confirmation.",
        risks.join("\n- ")
    )))
}
