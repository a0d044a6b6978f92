//! Decimal numbers in the binary form of Avro and of Java. Invariant: none passes through a float.

use num_bigint::BigInt;

use crate::Budget;

/// PostgreSQL's limit. It bounds the zeros that a schema can make a reader write.
pub const SCALE_MAX: u32 = 16_383;
/// Enough for PostgreSQL's largest number. The time to find the digits grows faster than their count.
const BYTES_MAX: usize = 64 << 10;

/// The number times ten to the power of `scale`, if that is whole.
pub fn unscale(text: &str, scale: i32) -> Option<BigInt> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    // BigInt would also take underscores, and a sign after the point.
    let is_plain = fraction.bytes().all(|byte| byte.is_ascii_digit()) && !whole.contains('_');
    let digits: BigInt = format!("{whole}{fraction}").parse().ok().filter(|_| is_plain)?;
    let shift = i64::from(scale) + i64::from(exponent.parse::<i32>().ok()?) - i64::try_from(fraction.len()).ok()?;
    let power = BigInt::from(10).pow(u32::try_from(shift.abs()).ok().filter(|shift| *shift <= 2 * SCALE_MAX)?);
    if shift >= 0 { Some(digits * power) } else { (&digits % &power == BigInt::ZERO).then(|| digits / power) }
}

/// The text of a number whose unscaled value has these bytes, big-endian in two's complement.
pub fn unpack(bytes: &[u8], scale: i32) -> String {
    let unscaled = BigInt::from_signed_bytes_be(bytes);
    if scale <= 0 {
        let zeros = if unscaled == BigInt::ZERO { 0 } else { scale.unsigned_abs() as usize };
        return format!("{unscaled}{}", "0".repeat(zeros));
    }
    let scale = scale.unsigned_abs() as usize;
    let digits = format!("{:0>1$}", unscaled.magnitude().to_string(), scale + 1);
    let (whole, fraction) = digits.split_at(digits.len() - scale);
    format!("{}{whole}.{fraction}", if unscaled < BigInt::ZERO { "-" } else { "" })
}

/// As [`unpack`], for bytes of a record. Fails if the text would be too long.
pub fn unpack_within(bytes: &[u8], scale: i32, budget: &mut Budget) -> Result<String, String> {
    if bytes.len() > BYTES_MAX {
        return Err(format!("a decimal has more than {BYTES_MAX} bytes"));
    }
    budget.charge_allocation(3 * bytes.len() + scale.unsigned_abs() as usize).map(|()| unpack(bytes, scale))
}
