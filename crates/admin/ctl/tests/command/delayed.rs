//! Commands for the pending messages of delayed exchanges.

use ctl::exit::Exit;

use crate::run_ctl;

#[test]
fn list_delayed_messages_continues_after_a_short_page() {
    let last = r#"{"next":null,"items":[{"id":"7","due":2000,"routing_key":"k","message_id":null,
        "delay_id":"job","payload_bytes":5}]}"#;
    let pages = [(200, r#"{"items":[],"next":"1000-4"}"#), (200, last)];
    let args = ["-s", "list_delayed_messages", "a/b", "-p", "shop", "--limit", "3"];
    let (exit, out, _, requests) = run_ctl(&args, &pages);
    assert_eq!((exit, out.as_str()), (Exit::Success, "7\t2000\tk\t\tjob\t5\t\t\n"));
    let first = "GET /api/exchanges/shop/a%2Fb/delayed?count=3";
    assert_eq!(requests, [first.to_owned(), format!("{first}&cursor=1000-4")]);
}

#[test]
fn cancel_delayed_message_fails_if_it_is_not_pending() {
    let args = ["cancel_delayed_message", "later", "7"];
    let (exit, _, _, requests) = run_ctl(&args, &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, ["DELETE /api/exchanges/%2F/later/delayed/7"]);
    let (_, _, _, requests) = run_ctl(&[&args[..], &["--shown", "1-0"]].concat(), &[(204, "")]);
    assert_eq!(requests, ["DELETE /api/exchanges/%2F/later/delayed/7?shown=1-0"]);
    let (exit, _, error, _) = run_ctl(&args, &[(404, r#"{"reason":"no pending message"}"#)]);
    assert_eq!((exit, error.as_str()), (Exit::Data, "Error:\nno pending message\n"));
}

#[test]
fn purge_delayed_messages_deletes_the_collection() {
    let (exit, _, _, requests) = run_ctl(&["-q", "purge_delayed_messages", "later"], &[(204, "")]);
    assert_eq!(exit, Exit::Success);
    assert_eq!(requests, ["DELETE /api/exchanges/%2F/later/contents"]);
}
