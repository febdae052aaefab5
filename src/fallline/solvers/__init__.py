"""The default solver behind `minimize`: trust region, interior point, multistart, implicit derivatives, covariance."""

from .._deprecated import serve_old_names

serve_old_names(__name__)
