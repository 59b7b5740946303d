# Adapts the generated Java client to the libraries that Debian packages.

# Debian has OkHttp 3, which takes the media type first.
s/RequestBody\.create\(([^,]+), (.*)\);$/RequestBody.create(\2, \1);/
s/RequestBody\.create\(mediaType\), file\)/RequestBody.create(mediaType, file))/

# Debian lacks OkHttp's logging interceptor, which only `setDebugging` uses.
/[lL]oggingInterceptor/d

# Debian lacks gson-fire. It only selects the variant of `TopologyResponse`, which that model's own adapter also does.
/^import io\.gsonfire/d
/new GsonFireBuilder\(\)/,/^ *;$/d
s/fireBuilder\.createGsonBuilder\(\)/new GsonBuilder()/

# Debian lacks jackson-databind-nullable. The models refer to it only in two private methods that nothing calls.
/^import .*\.JsonNullable;/d
/^  private static <T> .*\(JsonNullable<T> a/,/^  \}/d
