//! Time intervals as RabbitMQ writes them in `max-age` and `x-stream-offset`, such as `7D`.

use model::time::Millis;

/// Parses a positive number followed by `Y` (365 days), `M` (30 days), `D`, `h`, `m` or `s`.
/// Returns `None` for any other text. Very long intervals saturate.
pub fn parse(text: &str) -> Option<Millis> {
    const DAY: u64 = 24 * 3600;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let seconds = match unit {
        "Y" => 365 * DAY,
        "M" => 30 * DAY,
        "D" => DAY,
        "h" => 3600,
        "m" => 60,
        "s" => 1,
        _ => return None,
    };
    let count =
        digits.strip_prefix('+').unwrap_or(digits).chars().try_fold(0_u64, |count, digit| {
            Some(count.saturating_mul(10).saturating_add(digit.to_digit(10)?.into()))
        })?;
    (count > 0).then_some(Millis(count.saturating_mul(seconds * 1000)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_a_positive_number_with_one_unit() {
        assert_eq!(parse("90s"), Some(Millis(90_000)));
        assert_eq!(parse("1M"), parse("30D"));
        assert_eq!(parse("+7D"), parse("7D"));
        assert_eq!(parse("99999999999999999999999s"), Some(Millis(u64::MAX)));
        for invalid in ["", "s", "10", "0s", "-1s", "7d", "1.5h", "1hs", "1é"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
