//! Adds fields to the JSON object of a result.

use serde_json::{Value, json};

/// Marks `object` as a negative result, with the error code `word`.
pub(crate) fn no_fields(object: Value, word: &str, message: &str) -> Value {
    with_fields(object, json!({ "ok": false, "error": word, "message": message }))
}

/// Adds the fields of the object `more` to `object`, and replaces those of the same name.
pub(crate) fn with_fields(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}
