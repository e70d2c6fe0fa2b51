//! Operator confirmation of journal operations that may lose messages.

use admin_api::body::journals::CopyRequest;

use crate::http::error::{ApiError, ApiResult};

/// Checks that `action` is a dry run, or that the operator has set `force` and named the journal in
/// `confirm`. This applies even without `risks`, because a copy can change after it was assessed.
///
/// # Errors
/// Returns 412 with the list of `risks` if the operator has not accepted them.
pub(super) fn check_confirmed(
    request: &CopyRequest,
    journal: &str,
    action: &str,
    risks: &[String],
) -> ApiResult<()> {
    if (request.force && request.confirm == journal) || request.dry_run {
        return Ok(());
    }
    let risks = match risks {
        [] => "messages can be lost only if a copy changes in the meantime".to_owned(),
        _ => risks.join("\n- "),
    };
    Err(ApiError::precondition_failed(format!(
        "nothing was changed: this would {action}.\n\
         - {risks}\n\
         To accept these risks, repeat the request with force and the journal's name as \
         confirmation."
    )))
}
