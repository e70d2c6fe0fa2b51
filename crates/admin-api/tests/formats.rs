//! Golden test of the requests that nodes exchange.
#![cfg(test)]

#[path = "../../metadata/src/tests/golden.rs"]
mod golden;

use admin_api::admin_request::AdminRequest;

#[test]
fn request_format_is_unchanged() {
    golden::assert_golden("requests", golden::examples().iter().map(AdminRequest::encode));
}
