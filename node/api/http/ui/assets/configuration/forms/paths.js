// Reads and writes the fields of an entry by dotted path, such as "TLS.MinVersion". Other fields are left alone.

export const isObject = (value) => Boolean(value) && Object.getPrototypeOf(value) === Object.prototype;

/** Whether a value means "not set". The number 0 is a value. */
export const isUnset = (value) => value === undefined || value === null || value === "" || value === false || (Array.isArray(value) && !value.length);

export const read = (object, path) => path.split(".").reduce((found, key) => (isObject(found) ? found[key] : undefined), object);

/** Set a field. An unset value removes it, along with the objects on its path that become empty. */
export function write(object, path, value) {
  const [key, ...rest] = path.split(".");
  if (rest.length) {
    if (isUnset(value) && read(object, path) === undefined) return;
    if (!isObject(object[key])) object[key] = {};
    write(object[key], rest.join("."), value);
    if (!Object.keys(object[key]).length) delete object[key];
  } else if (isUnset(value)) delete object[key];
  else object[key] = value;
}

/** Return the paths of an object's fields that are set, and are not among `paths`. */
export function otherFields(object, paths, above = "") {
  return Object.entries(object).flatMap(([key, value]) => {
    const path = above + key;
    if (paths.includes(path) || isUnset(value)) return [];
    return isObject(value) && paths.some((one) => one.startsWith(`${path}.`)) ? otherFields(value, paths, `${path}.`) : [path];
  });
}
