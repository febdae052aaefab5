"""The default solver behind `minimize`: trust region, interior point, multistart, implicit derivatives, covariance."""
