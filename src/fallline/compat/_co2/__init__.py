"""The parts of `fallline.compat.ddp.CO2`: a worker's state, its two kinds of rounds, and what frameworks need."""
