//! Reduces the items of a response to the fields that a request selects.

use std::collections::BTreeMap;

use serde::ser::{Error as _, Impossible, SerializeMap, SerializeStruct};
use serde::{Serialize, Serializer};
use serde_json::{Error, Map, Value, json};

use super::uri::Query;

/// A longer path selects the whole value at this depth.
const MAX_DEPTH: usize = 16;

/// The dotted paths of the `columns` parameter as a tree, so that the cost per item does not depend
/// on their number.
#[derive(Debug, Default)]
pub struct Columns<'q> {
    /// A path ends here.
    is_whole: bool,
    fields: BTreeMap<&'q str, Columns<'q>>,
    /// The [`length_bit`] of each of these, which rules out most other keys.
    lengths: u64,
}

impl<'q> Columns<'q> {
    pub fn from_query(query: &'q Query) -> Option<Self> {
        let paths = query.get("columns").filter(|columns| !columns.is_empty())?.split(',');
        Some(Self::new(paths.map(|path| path.split('.'))))
    }

    pub fn new(paths: impl Iterator<Item = impl IntoIterator<Item = &'q str>>) -> Self {
        let mut root = Self::default();
        for path in paths {
            let keys = path.into_iter().take(MAX_DEPTH);
            let leaf = keys.fold(&mut root, |node, key| {
                node.lengths |= length_bit(key);
                node.fields.entry(key).or_default()
            });
            leaf.is_whole = true;
        }
        root
    }

    /// The selected fields of `item`. Those of an object's other keys are not even serialized.
    pub fn of(&self, item: &impl Serialize) -> Value {
        let mut selector = Selector { columns: self, key: None, fields: None };
        let fields = item.serialize(&mut selector).ok().and(selector.fields);
        fields.map_or_else(|| self.project(json!(item)), Value::Object)
    }

    /// Keeps only the selected fields. Arrays are projected element by element.
    pub fn project(&self, value: Value) -> Value {
        let object = match value {
            Value::Array(items) => {
                return items.into_iter().map(|item| self.project(item)).collect();
            }
            Value::Object(object) => object,
            other => return other,
        };
        let select = |(key, value): (String, Value)| {
            self.fields.get(key.as_str())?.keep(value).map(|value| (key, value))
        };
        Value::Object(object.into_iter().filter_map(select).collect())
    }

    /// Reduces a field's value to its selected parts. Returns `None` if it has none.
    fn keep(&self, value: Value) -> Option<Value> {
        match value {
            _ if self.is_whole => Some(value),
            Value::Object(_) | Value::Array(_) => {
                Some(self.project(value)).filter(|it| *it != json!({}))
            }
            _ => None,
        }
    }
}

fn length_bit(key: &str) -> u64 {
    1 << (key.len() % 64)
}

/// Collects the selected entries of an object. It also serializes their keys, and fails for other values.
struct Selector<'a> {
    columns: &'a Columns<'a>,
    /// The last key, if it is selected.
    key: Option<(&'a &'a str, &'a Columns<'a>)>,
    fields: Option<Map<String, Value>>,
}

macro_rules! refuse {
    ($($method:ident $(<$value:ident>)? ($($argument:ty),*) $(-> $compound:ident)?;)*) => {$(
        fn $method $(<$value: Serialize + ?Sized>)? (self, $(_: $argument),*)
            -> Result<refuse!(@ok $($compound)?), Error> {
            Err(Error::custom("not an object"))
        }
    )*};
    (@ok) => { () };
    (@ok $compound:ident) => { Self::$compound };
}

impl Serializer for &mut Selector<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeSeq = Impossible<(), Error>;
    type SerializeTuple = Impossible<(), Error>;
    type SerializeTupleStruct = Impossible<(), Error>;
    type SerializeTupleVariant = Impossible<(), Error>;
    type SerializeStructVariant = Impossible<(), Error>;

    #[inline]
    fn serialize_str(self, key: &str) -> Result<(), Error> {
        let fields = (self.columns.lengths & length_bit(key) != 0).then_some(&self.columns.fields);
        self.key = fields.and_then(|it| it.get_key_value(key));
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self, Error> {
        self.fields = Some(Map::new());
        Ok(self)
    }

    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Self, Error> {
        self.serialize_map(None)
    }

    refuse! {
        serialize_bool(bool); serialize_char(char); serialize_bytes(&[u8]);
        serialize_i8(i8); serialize_i16(i16); serialize_i32(i32); serialize_i64(i64);
        serialize_u8(u8); serialize_u16(u16); serialize_u32(u32); serialize_u64(u64);
        serialize_f32(f32); serialize_f64(f64);
        serialize_none(); serialize_unit(); serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
        serialize_newtype_struct<T>(&'static str, &T);
        serialize_newtype_variant<T>(&'static str, u32, &'static str, &T);
        serialize_seq(Option<usize>) -> SerializeSeq;
        serialize_tuple(usize) -> SerializeTuple;
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
        serialize_tuple_variant(&'static str, u32, &'static str, usize) -> SerializeTupleVariant;
        serialize_struct_variant(&'static str, u32, &'static str, usize) -> SerializeStructVariant;
    }
}

impl SerializeMap for &mut Selector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(&mut **self)
    }

    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        if let (Some((&key, field)), Some(fields)) = (self.key, &mut self.fields) {
            fields.extend(field.keep(serde_json::to_value(value)?).map(|it| (key.to_owned(), it)));
        }
        Ok(())
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

impl SerializeStruct for &mut Selector<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        self.serialize_entry(key, value)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unselected_fields_are_not_serialized() {
        struct Costly;
        impl Serialize for Costly {
            fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
                panic!("an unselected field was serialized")
            }
        }
        #[derive(Serialize)]
        struct Row {
            name: &'static str,
            cost: Costly,
            #[serde(flatten)]
            rest: Value,
        }
        let columns = Columns::new([vec!["name"], vec!["stats", "a"]].into_iter());
        let row = Row { name: "q", cost: Costly, rest: json!({"stats": {"a": 1, "b": 2}, "x": 3}) };
        assert_eq!(columns.of(&Some(row)), json!({"name": "q", "stats": {"a": 1}}));
        for other in [json!("name"), json!(1), json!(null), json!([{"name": 1}])] {
            assert_eq!(columns.of(&other), other);
        }
    }
}
