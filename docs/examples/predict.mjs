// Reads a JSON list of raw rows from standard input, and prints a list of predictions.
import { text } from "node:stream/consumers";
import { InferenceSession, Tensor } from "onnxruntime-node";

const session = await InferenceSession.create(process.argv[2]);
const rows = JSON.parse(await text(process.stdin));

const inputs = {};
for (const { name, type } of session.inputMetadata) {
  const values = rows.map((row) => row[name]);
  inputs[name] =
    type === "string"
      ? new Tensor("string", values.map((value) => String(value ?? "")))
      : new Tensor("float64", Float64Array.from(values, (value) => value ?? NaN));
}

const results = rows.map(() => ({}));
for (const [name, { data, dims }] of Object.entries(await session.run(inputs))) {
  const values = Array.from(data, (value) => (typeof value === "bigint" ? Number(value) : value));
  results.forEach((result, i) => {
    result[name] = dims.length === 1 ? values[i] : values.slice(i * dims[1], (i + 1) * dims[1]);
  });
}
// JSON has no infinity, and would print null for a prediction that has overflowed.
const infinities = [Infinity, -Infinity];
console.log(JSON.stringify(results, (_, x) => (infinities.includes(x) ? String(x) : x)));
