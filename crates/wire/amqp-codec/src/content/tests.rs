use super::*;
use crate::publish;

fn new_assembler(body_size: u64) -> MessageAssembler {
    let publish = publish::parse(&[0, 60, 0, 40, 0, 0, 1, b'e', 1, b'k', 0]).unwrap();
    let header = ContentHeader { class: 60, weight: 0, body_size, properties: &[0, 0] };
    MessageAssembler::new(&publish, &header)
}

#[test]
fn parses_content_header() {
    let payload = [0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2, 0x10, 0, 2];
    let header = ContentHeader::parse(&payload).unwrap();
    let expected =
        ContentHeader { class: 60, weight: 0, body_size: 258, properties: &[0x10, 0, 2] };
    assert_eq!(header, expected);
    for cut in 0..14 {
        assert_eq!(ContentHeader::parse(&payload[..cut]), Err(HeaderTooShort), "cut at {cut}");
    }
}

#[test]
fn body_longer_than_declared_is_rejected() {
    let mut assembler = new_assembler(3);
    assembler.push(b"ab").unwrap();
    assert_eq!(assembler.push(b"cd"), Err(BodyTooLong));
    assert_eq!(assembler.remaining, 1);
    assembler.push(b"c").unwrap();
    assert_eq!(assembler.finish().body(), b"abc");
}

/// Capacity stays within a small multiple of the bytes received.
#[test]
fn declared_size_is_not_preallocated() {
    let mut assembler = new_assembler(u64::MAX);
    assert!(assembler.buffer.capacity() < 100);
    assert_eq!(assembler.remaining, u64::MAX);
    for received in 1..2000 {
        assembler.push(&[7]).unwrap();
        assert!(assembler.buffer.capacity() < 100 + 4 * received, "after {received} bytes");
    }
}

#[test]
fn buffer_growth_is_capped_by_declared_size() {
    let mut assembler = new_assembler(300_000);
    for chunk_len in [131_064, 131_064, 37_872] {
        assembler.push(&vec![7; chunk_len]).unwrap();
    }
    let capacity = assembler.buffer.capacity();
    assert!(capacity < 300_100, "{capacity} bytes");
    assert_eq!(assembler.finish().body().len(), 300_000);
}

#[test]
fn empty_body_is_complete() {
    let assembler = new_assembler(0);
    assert!(assembler.is_complete());
    let message = assembler.finish();
    assert_eq!((message.exchange(), message.routing_key()), ("e", "k"));
    assert_eq!((message.encoded_properties(), message.body()), (&[0, 0][..], &[][..]));
}
