//! Extracts the subject, issuer and validity from a DER-encoded X.509 certificate.
//!
//! ```text
//!  Certificate  SEQUENCE { TBSCertificate, … }
//!  TBS          SEQUENCE { [0] version?, serial, algorithm, issuer, validity, subject, … }
//!  subject      SEQUENCE of SET of SEQUENCE { type OID, value string }
//! ```
//!
//! rustls has already verified the certificate. The fields are decoded individually because
//! [`x509_cert::Certificate`] rejects certificates that rustls accepts (oversized serial numbers, CAs
//! valid since before 1970) and sorts multi-valued RDNs, which would change login names.

use std::net::IpAddr;

use chrono::{DateTime, NaiveDateTime, Utc};
use client_api::status::AlternativeNameType;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Reader, SliceReader, Tag, Tagged};

/// The subject name of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subject {
    /// The common names, joined with commas as in RabbitMQ.
    pub(crate) common_name: Option<String>,
    /// As in RFC 4514: most specific part first.
    pub(crate) distinguished_name: String,
}

const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const SUBJECT_ALTERNATIVE_NAME: &[u8] = &[0x55, 29, 17];

/// The subject of a DER certificate; `None` if the certificate is malformed.
pub(crate) fn subject(certificate: &[u8]) -> Option<Subject> {
    parse_name(&tbs_field(certificate, 4)?)
}

/// The distinguished name of the issuer.
pub(crate) fn issuer(certificate: &[u8]) -> Option<String> {
    Some(parse_name(&tbs_field(certificate, 2)?)?.distinguished_name)
}

/// The subject alternative names; `None` if there are none or the certificate is malformed.
pub(crate) fn alternative_names(
    certificate: &[u8],
) -> Option<Vec<(AlternativeNameType, Option<String>)>> {
    let extensions = *tbs_fields(certificate)?.last().filter(|it| context_number(it) == Some(3))?;
    let extensions = Vec::<Vec<AnyRef<'_>>>::from_der(extensions.value()).ok()?;
    let is_wanted = |fields: &&Vec<AnyRef<'_>>| {
        fields.first().is_some_and(|oid| oid.value() == SUBJECT_ALTERNATIVE_NAME)
    };
    let encoded = extensions.iter().find(is_wanted)?.last()?.value();
    let parse = |name: &AnyRef<'_>| {
        let text = || String::from_utf8(name.value().to_vec()).ok();
        Some(match context_number(name)? {
            0 => (AlternativeNameType::Other, parse_other_name(name.value())),
            1 => (AlternativeNameType::Email, text()),
            2 => (AlternativeNameType::Dns, text()),
            6 => (AlternativeNameType::Uri, text()),
            7 => (AlternativeNameType::Ip, parse_ip(name.value()).map(|ip| ip.to_string())),
            _ => return None,
        })
    };
    Some(Vec::<AnyRef<'_>>::from_der(encoded).ok()?.iter().filter_map(parse).collect())
}

fn context_number(field: &AnyRef<'_>) -> Option<u32> {
    field.tag().is_context_specific().then(|| field.tag().number().value())
}

/// Parses a type OID followed by an explicitly tagged string.
fn parse_other_name(encoded: &[u8]) -> Option<String> {
    let mut reader = SliceReader::new(encoded).ok()?;
    reader.decode::<AnyRef<'_>>().ok()?;
    let value = AnyRef::from_der(reader.decode::<AnyRef<'_>>().ok()?.value()).ok()?;
    decode_string(value.tag(), value.value())
}

fn parse_ip(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()
}

/// `notBefore` and `notAfter` of a DER certificate; `None` if it is malformed.
pub fn validity(certificate: &[u8]) -> Option<(DateTime<Utc>, DateTime<Utc>)> {
    let [not_before, not_after] = tbs_field(certificate, 3)?[..] else { return None };
    Some((parse_time(not_before)?, parse_time(not_after)?))
}

/// Parses a time as in RFC 5280, section 4.1.2.5.
fn parse_time(time: AnyRef<'_>) -> Option<DateTime<Utc>> {
    let century = match (time.tag(), time.value().first()?) {
        (Tag::UtcTime, b'0'..=b'4') => "20",
        (Tag::UtcTime, _) => "19",
        (Tag::GeneralizedTime, _) => "",
        _ => return None,
    };
    let text = format!("{century}{}", str::from_utf8(time.value()).ok()?);
    Some(NaiveDateTime::parse_from_str(&text, "%Y%m%d%H%M%SZ").ok()?.and_utc())
}

/// The elements of a sequence in the `TBSCertificate`. The serial number has index 0.
fn tbs_field(certificate: &[u8], index: usize) -> Option<Vec<AnyRef<'_>>> {
    let fields = tbs_fields(certificate)?;
    let has_version = fields.first()?.tag().is_context_specific();
    fields.get(index + usize::from(has_version))?.decode_as().ok()
}

fn tbs_fields(certificate: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    Vec::<AnyRef<'_>>::from_der(certificate).ok()?.first()?.decode_as().ok()
}

fn parse_name(rdns: &[AnyRef<'_>]) -> Option<Subject> {
    let mut parts = Vec::new();
    let mut common_names = Vec::new();
    for rdn in rdns {
        rdn.tag().assert_eq(Tag::Set).ok()?;
        let mut attributes = SliceReader::new(rdn.value()).ok()?;
        let mut values = Vec::new();
        while !attributes.is_finished() {
            let [oid, value] = attributes.decode::<Vec<AnyRef<'_>>>().ok()?[..] else {
                return None;
            };
            oid.tag().assert_eq(Tag::ObjectIdentifier).ok()?;
            let value = decode_string(value.tag(), value.value())?;
            values.push(format!("{}={}", attribute_name(oid.value()), escape(&value)));
            if oid.value() == COMMON_NAME {
                common_names.push(value);
            }
        }
        parts.push(values.join("+"));
    }
    parts.reverse();
    let common_name = (!common_names.is_empty()).then(|| common_names.join(","));
    Some(Subject { common_name, distinguished_name: parts.join(",") })
}

fn decode_string(tag: Tag, value: &[u8]) -> Option<String> {
    match tag {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::NumericString => {
            String::from_utf8(value.to_vec()).ok()
        }
        // Latin-1 in practice.
        Tag::TeletexString => Some(value.iter().map(|&byte| char::from(byte)).collect()),
        Tag::BmpString => {
            let units: Vec<u16> = value
                .as_chunks::<2>()
                .0
                .iter()
                .map(|pair| u16::from_be_bytes([pair[0], pair[1]]))
                .collect();
            String::from_utf16(&units).ok()
        }
        _ => None,
    }
}

fn attribute_name(oid: &[u8]) -> String {
    let name = match oid {
        [0x55, 4, 3] => "CN",
        [0x55, 4, 6] => "C",
        [0x55, 4, 7] => "L",
        [0x55, 4, 8] => "ST",
        [0x55, 4, 9] => "STREET",
        [0x55, 4, 10] => "O",
        [0x55, 4, 11] => "OU",
        [0x55, 4, 5] => "SERIALNUMBER",
        [0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 1] => "UID",
        [0x09, 0x92, 0x26, 0x89, 0x93, 0xf2, 0x2c, 0x64, 1, 25] => "DC",
        [0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 9, 1] => "EMAILADDRESS",
        _ => return format_dotted_oid(oid),
    };
    name.to_string()
}

fn format_dotted_oid(oid: &[u8]) -> String {
    let mut numbers = Vec::new();
    let mut number = 0_u64;
    for &byte in oid {
        number = number << 7 | u64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            if numbers.is_empty() {
                let first = (number / 40).min(2);
                numbers.push(first.to_string());
                number -= first * 40;
            }
            numbers.push(number.to_string());
            number = 0;
        }
    }
    numbers.join(".")
}

/// Escapes the characters that are special in a distinguished name.
fn escape(value: &str) -> String {
    let mut out = String::new();
    let last = value.chars().count().saturating_sub(1);
    for (index, character) in value.chars().enumerate() {
        let special = matches!(character, ',' | '+' | '"' | '\\' | '<' | '>' | ';')
            || (index == 0 && matches!(character, ' ' | '#'))
            || (index == last && character == ' ');
        if special {
            out.push('\\');
        }
        out.push(character);
    }
    out
}

#[cfg(test)]
mod tests {
    use x509_cert::der::Encode;

    use super::*;

    const SEQUENCE: u8 = 0x30;
    const SET: u8 = 0x31;
    const OID: u8 = 0x06;
    const VERSION: u8 = 0xa0;
    const UTC_TIME: u8 = 0x17;
    const GENERALIZED_TIME: u8 = 0x18;

    fn der(tag: u8, content: &[u8]) -> Vec<u8> {
        AnyRef::new(Tag::from_der(&[tag]).unwrap(), content).unwrap().to_der().unwrap()
    }

    fn name(parts: &[(&[u8], &str)]) -> Vec<u8> {
        let sets: Vec<u8> = parts
            .iter()
            .flat_map(|(oid, value)| {
                let attribute = [der(OID, oid), der(0x0c, value.as_bytes())].concat();
                der(SET, &der(SEQUENCE, &attribute))
            })
            .collect();
        der(SEQUENCE, &sets)
    }

    fn certificate(subject: &[u8], version: bool) -> Vec<u8> {
        let mut tbs = Vec::new();
        if version {
            tbs.extend(der(VERSION, &der(2, &[2])));
        }
        tbs.extend(der(2, &[1; 20]));
        tbs.extend(der(SEQUENCE, &[]));
        tbs.extend(name(&[(&[0x55, 4, 3], "issuer")]));
        let times = [der(UTC_TIME, b"500101000000Z"), der(GENERALIZED_TIME, b"20500228123456Z")];
        tbs.extend(der(SEQUENCE, &times.concat()));
        tbs.extend(subject);
        tbs.extend(der(SEQUENCE, &[0; 200]));
        der(SEQUENCE, &der(SEQUENCE, &tbs))
    }

    #[test]
    fn alternative_names_keep_their_order() {
        use AlternativeNameType::{Dns, Ip, Other};
        let other = [der(OID, &[42]), der(0xa0, &der(0x0c, b"device"))].concat();
        let names =
            [der(0x82, b"\xff"), der(0x87, &[10, 0, 0, 1]), der(0x82, b"b"), der(0xa0, &other)];
        let value = der(4, &der(SEQUENCE, &names.concat()));
        let extension = der(SEQUENCE, &[der(OID, SUBJECT_ALTERNATIVE_NAME), value].concat());
        let tbs = [der(2, &[1]), der(0xa3, &der(SEQUENCE, &extension))].concat();
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(
            alternative_names(&der(SEQUENCE, &der(SEQUENCE, &tbs))).unwrap(),
            [(Dns, None), (Ip, text("10.0.0.1")), (Dns, text("b")), (Other, text("device"))]
        );
        assert_eq!(alternative_names(&certificate(&name(&[]), true)), None);
    }

    #[test]
    fn a_second_common_name_does_not_replace_the_first() {
        let names = name(&[(COMMON_NAME, "eve"), (COMMON_NAME, "bob")]);
        assert_eq!(subject(&certificate(&names, true)).unwrap().common_name.unwrap(), "eve,bob");
    }

    #[test]
    fn subject_lists_most_specific_part_first() {
        let names = name(&[(&[0x55, 4, 6], "DE"), (&[0x55, 4, 10], "A, B"), (COMMON_NAME, "bob")]);
        for version in [false, true] {
            let subject = subject(&certificate(&names, version)).unwrap();
            assert_eq!(subject.common_name.as_deref(), Some("bob"));
            assert_eq!(subject.distinguished_name, "CN=bob,O=A\\, B,C=DE");
        }
    }

    #[test]
    fn multi_valued_rdns_keep_their_order_and_legacy_encodings() {
        let attribute = |oid, tag, value| der(SEQUENCE, &[der(OID, oid), der(tag, value)].concat());
        let unsorted = [
            attribute(COMMON_NAME, 0x1e, b"\0#\0\xe4\0 "),
            attribute(&[0x88, 0x37, 1], 0x14, b"\xf6"),
        ];
        let names = der(SEQUENCE, &der(SET, &unsorted.concat()));
        let subject = subject(&certificate(&names, true)).unwrap();
        assert_eq!(subject.common_name.as_deref(), Some("#ä "));
        assert_eq!(subject.distinguished_name, "CN=\\#ä\\ +2.999.1=ö");
    }

    #[test]
    fn issuer_and_both_time_formats_are_read() {
        let certificate = certificate(&name(&[]), true);
        assert_eq!(issuer(&certificate).unwrap(), "CN=issuer");
        let validity = format!("{:?}", validity(&certificate).unwrap());
        assert_eq!(validity, "(1950-01-01T00:00:00Z, 2050-02-28T12:34:56Z)");
    }

    #[test]
    fn truncated_certificates_have_no_subject() {
        let complete = certificate(&name(&[(COMMON_NAME, "bob")]), true);
        for length in 0..complete.len() {
            assert_eq!(subject(&complete[..length]), None);
        }
    }

    #[test]
    fn unknown_attribute_types_use_dotted_oids() {
        assert_eq!(format_dotted_oid(&[0x2a, 0x86, 0x48, 1]), "1.2.840.1");
    }
}
