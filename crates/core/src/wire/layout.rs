//! Declarative binary layouts. [`layout!`] generates both the encoder and the decoder from one list
//! of fields, so the two cannot disagree.
//!
//! ```text
//! struct VersionRange { lowest, highest }     the fields, in this order
//! enum Operation "operation" {                a tag byte, then the variant's fields
//!     1 => Put { key: Key, value: Value },    `Key` and `Value` select codecs with size limits
//!     2 => Delete { key: Key },
//! }
//! enum .. { .. } else Inner                   the enum in the variant `Inner` has all other tags
//! struct .. { .. } if is_sound, "order"       fails with "invalid order" if `is_sound` is false
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use super::MAX_ADDRESS_BYTES;
use super::codec::{DecodeError, DecodeResult, Reader, Writer};
use super::entry::PublicKey;
use crate::types::account::{Account, Caller};
use crate::types::{
    BootNumber, ClientId, ClientName, ClusterId, ClusterTime, Incarnation, LeaseId, LogIndex,
    NodeId, Revision, Sequence, Term,
};

/// A codec for values of type `T`. Most types are their own codec; marker types such as `Key` add
/// validation.
pub trait Field<T = Self> {
    /// Appends the encoding of `value` to `out`.
    fn put(value: &T, out: &mut Writer);

    /// Decodes a value. `name` is the field's name, for error messages.
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<T>;
}

/// Implements `Field` for a struct or enum. See [the module documentation](crate::wire::layout) for
/// the syntax.
#[macro_export]
macro_rules! layout {
    (
        struct $type:ident { $($field:ident $(: $as:ty)?),* $(,)? }
        $(if $is_sound:expr, $what:literal)?
    ) => {
        impl $crate::wire::layout::Field for $type {
            #[inline]
            fn put(value: &Self, out: &mut $crate::wire::Writer) {
                let Self { $($field),* } = value;
                $(layout!(@put out, $field $(, $as)?);)*
            }

            #[inline]
            fn take(
                bytes: &mut $crate::wire::Reader,
                _: &'static str,
            ) -> Result<Self, $crate::wire::DecodeError> {
                let value = Self { $($field: layout!(@take bytes, $field $(, $as)?)),* };
                $(if !$is_sound(&value) {
                    return Err($crate::wire::DecodeError::Invalid($what));
                })?
                Ok(value)
            }
        }
    };
    (enum $type:ident $what:literal { $(
        $tag:literal => $variant:ident $(($($inner:ident $(: $inner_as:ty)?),*))?
            $({ $($field:ident $(: $as:ty)?),* })?
    ),* $(,)? } $(else $nested:ident)?) => {
        impl $crate::wire::layout::Field for $type {
            #[inline]
            fn put(value: &Self, out: &mut $crate::wire::Writer) {
                match value {$(
                    Self::$variant $(($($inner),*))? $({ $($field),* })? => {
                        out.u8($tag);
                        $($(layout!(@put out, $inner $(, $inner_as)?);)*)?
                        $($(layout!(@put out, $field $(, $as)?);)*)?
                    }
                )* $(
                    Self::$nested(nested) => layout!(@put out, nested),
                )?}
            }

            #[inline]
            fn take(
                bytes: &mut $crate::wire::Reader,
                _: &'static str,
            ) -> Result<Self, $crate::wire::DecodeError> {
                layout!(@nested bytes, $($tag)|* $(, $nested)?);
                match bytes.u8()? {
                    $($tag => {
                        $($(let $inner = layout!(@take bytes, $inner $(, $inner_as)?);)*)?
                        $($(let $field = layout!(@take bytes, $field $(, $as)?);)*)?
                        Ok(Self::$variant $(($($inner),*))? $({ $($field),* })?)
                    })*
                    tag => Err($crate::wire::DecodeError::UnknownTag { what: $what, tag }),
                }
            }
        }
    };
    (@put $out:ident, $field:ident) => { $crate::wire::layout::put($field, $out) };
    (@put $out:ident, $field:ident, $as:ty) => {
        <$as as $crate::wire::layout::Field<_>>::put($field, $out)
    };
    (@take $bytes:ident, $field:ident) => {
        $crate::wire::layout::take($bytes, stringify!($field))?
    };
    (@take $bytes:ident, $field:ident, $as:ty) => {
        <$as as $crate::wire::layout::Field<_>>::take($bytes, stringify!($field))?
    };
    (@nested $bytes:ident, $tags:pat) => {};
    (@nested $bytes:ident, $tags:pat, $nested:ident) => {
        if !matches!($bytes.peek(), Some($tags)) {
            return Ok(Self::$nested(layout!(@take $bytes, $nested)));
        }
    };
}

pub use layout;

/// Adds public `encode` and `decode` methods to types. A `whole` type fills an entire payload; a
/// `part` may be followed by other values.
#[macro_export]
macro_rules! formats {
    ($kind:ident $type:ident) => {
        impl $type {
            /// Appends the encoding of this value to `out`.
            pub fn encode(&self, out: &mut $crate::wire::Writer) {
                $crate::wire::layout::put(self, out);
            }

            formats!(@$kind);
        }
    };
    (@whole) => {
        /// Decodes a value that must fill all of `payload`.
        pub fn decode(payload: $crate::wire::Bytes) -> Result<Self, $crate::wire::DecodeError> {
            $crate::wire::layout::take_whole(payload)
        }
    };
    (@part) => {
        /// Decodes a value from the front of `bytes`.
        pub fn decode(bytes: &mut $crate::wire::Reader) -> Result<Self, $crate::wire::DecodeError> {
            $crate::wire::layout::take(bytes, "value")
        }
    };
}

pub use formats;

/// Encodes a value with its type's default codec.
#[inline]
pub fn put<T: Field>(value: &T, out: &mut Writer) {
    T::put(value, out);
}

/// Encodes a value into a new buffer.
#[inline]
pub fn to_bytes<T: Field>(value: &T) -> Bytes {
    let mut out = Writer::new();
    put(value, &mut out);
    out.into_bytes()
}

/// Decodes a value with its type's default codec.
#[inline]
pub fn take<T: Field>(bytes: &mut Reader, name: &'static str) -> DecodeResult<T> {
    T::take(bytes, name)
}

/// Decodes a value that must fill all of `payload`.
#[inline]
pub fn take_whole<T: Field>(payload: Bytes) -> DecodeResult<T> {
    let mut bytes = Reader::new(payload);
    let value = T::take(&mut bytes, "value");
    if value.is_ok() {
        bytes.finish()?;
    }
    value
}

/// Implements `Field` for simple types, given an encode and a decode expression for each.
macro_rules! fields {
    ($(
        $type:ty: |$value:ident, $out:ident| $put:expr, |$bytes:ident, $name:ident| $take:expr;
    )*) => {$(
        impl Field for $type {
            #[inline]
            fn put($value: &Self, $out: &mut Writer) {
                $put;
            }

            #[inline]
            fn take($bytes: &mut Reader, $name: &'static str) -> DecodeResult<Self> {
                $take
            }
        }
    )*};
}

fields! {
    u16: |value, out| out.put(&value.to_le_bytes()),
        |bytes, name| take(bytes, name).map(u16::from_le_bytes);
    u32: |value, out| out.u32(*value), |bytes, _name| bytes.u32();
    u64: |value, out| out.u64(*value), |bytes, _name| bytes.u64();
    u128: |value, out| out.u128(*value), |bytes, _name| bytes.u128();
    bool: |value, out| out.bool(*value), |bytes, name| bytes.bool(name);
    LeaseId: |id, out| out.u64(id.0.cast_unsigned()),
        |bytes, _name| bytes.u64().map(|id| Self(id.cast_signed()));
    // Strings are printed to terminals, so control characters are rejected.
    String: |text, out| out.byte_string(text.as_bytes()), |bytes, name| {
        let text = bytes.string(name, MAX_ADDRESS_BYTES)?;
        if text.contains(char::is_control) { Err(DecodeError::Invalid(name)) } else { Ok(text) }
    };
    ClientName: |name, out| out.byte_string(name.as_bytes()), |bytes, _name| {
        let name = bytes.byte_string("client id", Self::MAX_BYTES)?;
        Self::new(&name).ok_or(DecodeError::Invalid("client id: it must have 1 to 64 bytes"))
    };
}

/// Implements `Field` for newtypes that are encoded like the value inside.
macro_rules! newtypes {
    ($($type:ty),*) => {
        fields! {
            $($type: |value, out| put(&value.0, out), |bytes, name| take(bytes, name).map(Self);)*
        }
    };
}

newtypes! {
    NodeId, Term, LogIndex, Revision, Incarnation, BootNumber, Sequence, ClusterTime, Account,
    PublicKey, ClusterId
}

layout! { struct Caller { client, connection } }
layout! {
    enum ClientId "client id" {
        0 => Ephemeral { born, nonce },
        1 => Named(name),
    }
}

impl<const N: usize> Field for [u8; N] {
    fn put(value: &Self, out: &mut Writer) {
        out.put(value);
    }

    fn take(bytes: &mut Reader, _: &'static str) -> DecodeResult<Self> {
        let mut value = [0; N];
        value.copy_from_slice(&bytes.take(N)?);
        Ok(value)
    }
}

/// A presence flag, followed by the value if there is one.
impl<T, F: Field<T>> Field<Option<T>> for Option<F> {
    #[inline]
    fn put(value: &Option<T>, out: &mut Writer) {
        out.bool(value.is_some());
        if let Some(value) = value {
            F::put(value, out);
        }
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Option<T>> {
        if bytes.bool(name)? { F::take(bytes, name).map(Some) } else { Ok(None) }
    }
}

impl<T, F: Field<T>> Field<Vec<T>> for Vec<F> {
    #[inline]
    fn put(values: &Vec<T>, out: &mut Writer) {
        out.list(values.iter(), |out, value| F::put(value, out));
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Vec<T>> {
        bytes.list(|bytes| F::take(bytes, name))
    }
}

impl<K: Field + Ord, V: Field> Field for BTreeMap<K, V> {
    #[inline]
    fn put(values: &Self, out: &mut Writer) {
        out.list(values.iter(), |out, (key, value)| {
            put(key, out);
            put(value, out);
        });
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Self> {
        Ok(take::<Vec<(K, V)>>(bytes, name)?.into_iter().collect())
    }
}

impl<A, B, FA: Field<A>, FB: Field<B>> Field<(A, B)> for (FA, FB) {
    #[inline]
    fn put((first, second): &(A, B), out: &mut Writer) {
        FA::put(first, out);
        FB::put(second, out);
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<(A, B)> {
        Ok((FA::take(bytes, name)?, FB::take(bytes, name)?))
    }
}

impl<T, E, FT: Field<T>, FE: Field<E>> Field<Result<T, E>> for Result<FT, FE> {
    #[inline]
    fn put(value: &Result<T, E>, out: &mut Writer) {
        out.bool(value.is_ok());
        match value {
            Ok(value) => FT::put(value, out),
            Err(error) => FE::put(error, out),
        }
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Result<T, E>> {
        Ok(if bytes.bool(name)? { Ok(FT::take(bytes, name)?) } else { Err(FE::take(bytes, name)?) })
    }
}

impl<T: Field> Field for Box<T> {
    #[inline]
    fn put(value: &Self, out: &mut Writer) {
        put(&**value, out);
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Self> {
        take(bytes, name).map(Box::new)
    }
}

/// The codec for a byte string or list with at most `MOST` elements.
pub struct UpTo<const MOST: usize>;

impl<const MOST: usize> Field<Bytes> for UpTo<MOST> {
    #[inline]
    fn put(value: &Bytes, out: &mut Writer) {
        out.byte_string(value);
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Bytes> {
        bytes.byte_string(name, MOST)
    }
}

impl<T: Field, const MOST: usize> Field<Vec<T>> for UpTo<MOST> {
    #[inline]
    fn put(values: &Vec<T>, out: &mut Writer) {
        put(values, out);
    }

    #[inline]
    fn take(bytes: &mut Reader, name: &'static str) -> DecodeResult<Vec<T>> {
        // An element can be much larger in memory than on the wire, so stop at the first one beyond
        // the limit.
        let mut count = 0;
        bytes.list(|bytes| {
            count += 1;
            if count > MOST { Err(DecodeError::Invalid(name)) } else { take(bytes, name) }
        })
    }
}

/// The codec for a field that is not part of a layout. It is decoded as its default value.
pub struct Omitted;

impl<T: Default> Field<T> for Omitted {
    fn put(_: &T, _: &mut Writer) {}

    fn take(_: &mut Reader, _: &'static str) -> DecodeResult<T> {
        Ok(T::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_not_decoded_beyond_its_limit() {
        let decode = |count| {
            let mut bytes = Reader::new(to_bytes(&vec![7_u32; count]));
            (<UpTo<2> as Field<Vec<u32>>>::take(&mut bytes, "list"), bytes.remaining())
        };
        assert_eq!(decode(2), (Ok(vec![7, 7]), 0));
        assert_eq!(decode(100), (Err(DecodeError::Invalid("list")), 98 * 4));
    }
}
