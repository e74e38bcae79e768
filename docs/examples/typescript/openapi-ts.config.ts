export default {
  input: `${process.env.PRISM_URL}/openapi.json`,
  output: "client",
  plugins: [{ name: "@hey-api/client-fetch", throwOnError: true }, "@hey-api/sdk"],
};
