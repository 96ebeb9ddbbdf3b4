import json
import sys

from tests.support.own_loops import run_rank

run_rank(json.dumps([sys.argv[1], json.loads(sys.argv[2])]))
