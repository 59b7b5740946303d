"""Runs Django's own cache tests on one of our backends. Usage: django_suite.py memcached|redis SETTINGS_JSON"""

import json
import sys
import unittest
from pathlib import Path
from unittest import mock

import django
from django.conf import settings
from django.db import connection
from django.test import TestCase, override_settings

from slotkeeper import _adapter

# Each test ends with a flush during an overlap. test_markers.py checks that such a flush waits for moves.
_adapter.LOCK_USABLE_SECONDS = 0
# scripts/install-tools unpacks the tests from Django's source package.
sys.path.insert(0, str(Path(sys.prefix) / f"django-{django.__version__}" / "tests"))
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
    INSTALLED_APPS=["cache"],
    DEFAULT_AUTO_FIELD="django.db.models.AutoField",
    ALLOWED_HOSTS=["testserver"],
    SECRET_KEY="test",
    USE_TZ=False,
)
django.setup()

CULLING = dict.fromkeys(
    ["test_cull", "test_cull_delete_when_store_empty", "test_zero_cull"],
    "the server evicts keys itself; Django skips this test for its own backend too",
)
NO_POOL = "inspects the connection pool of Django's client, but the adapter has one pool per node"
EXCLUDED = {
    "memcached": CULLING,
    "redis": {
        **CULLING,
        "test_cache_client_class": "requires Django's client class, not a subclass",
        "test_get_client": "requires a redis.Redis",
        "test_incr_write_connection": "mocks the method that the backend overrides",
        "test_get_connection_pool": NO_POOL,
        "test_get_connection_pool_index": NO_POOL,
        "test_redis_pool_options": NO_POOL,
    },
}


def load_tests(kind, params):
    from cache import tests
    from pymemcache import MemcacheClientError

    # PyMemcacheCacheTests adds only two tests to this base class. Both inspect the attributes of a HashClient.
    class MemcachedTests(tests.BaseMemcachedTests, TestCase):
        base_params = params
        incr_decr_type_error = MemcacheClientError
        should_disconnect_on_close = False

        # A timeout of 1 s ends at memcached's next tick, which can come before the test's `touch`. One of 2 s lasts at
        # least a second, and still ends within the test's sleep. The test then needs none of Django's retries.
        def test_forever_timeout(self):
            backend = tests.caches["default"]
            convert = backend.get_backend_timeout
            with mock.patch.object(backend, "get_backend_timeout", lambda time: convert(2 if time == 1 else time)):
                tests.BaseCacheTests.test_forever_timeout.__wrapped__(self)

    class RedisTests(tests.RedisCacheTests):
        __unittest_skip__ = False

    caches = tests.caches_setting_for_tests(base=params, exclude={"cull", "zero_cull"})
    case = override_settings(CACHES=caches)({"memcached": MemcachedTests, "redis": RedisTests}[kind])
    names = unittest.defaultTestLoader.getTestCaseNames(case)
    assert EXCLUDED[kind].keys() < set(names)
    return unittest.TestSuite(case(name) for name in names if name not in EXCLUDED[kind])


if __name__ == "__main__":
    suite = load_tests(sys.argv[1], json.loads(sys.argv[2]))
    connection.creation.create_test_db(verbosity=0, serialize=False)
    result = unittest.TextTestRunner().run(suite)
    sys.exit(0 if result.wasSuccessful() and not result.skipped else 1)
