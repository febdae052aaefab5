"""Methods and attributes that have been renamed. The module that defines their class calls `serve_old_names`."""

from .stored_names import Stored

# "module": {"Class": {"old": "new"}}, with today's module and class. Subclasses inherit a row. "new" may be dotted, or
# the `module:name` of a function or property outside the class. Names with an underscore are here for old pickles.
# With `Stored("new")`, checkpoints and saved results keep the old name of the field.
MEMBERS: dict[str, dict[str, dict[str, str]]] = {
    "_engine.certificate.limits": {"CertificateLimits": {"tolerance_in": "tolerance_for_dtype"}},
    "_engine.certificate.by_products.spectrum": {
        "Spectrum": {"rayleigh": "least_curvature", "lower": "eigenvalue_lower_bound", "largest": "hessian_norm"}
    },
    "_engine.constrained.barrier": {
        "_BarrierControls": {
            "is_settled": Stored("is_subproblem_solved"),
            "patience": Stored("final_iterations_left"),
            "waiting": Stored("num_stagnant_steps"),
        }
    },
    "_engine.constrained.equalities": {
        "EquationsState": {
            "first": Stored("lagrangian_state"),
            "second": Stored("fallback_state"),
            "tries": Stored("num_lagrangian_steps"),
        }
    },
    "_engine.constrained.interior_point_state": {
        "InteriorPointState": {
            "here": Stored("point"),
            "forces": Stored("bound_multipliers"),
            "weights": Stored("constraint_weights"),
            "renewals": Stored("num_rescalings"),
        },
        "Point": {"place": Stored("v")},
    },
    "_engine.constrained.slack_problem": {
        "Scaling": {"objective": Stored("objective_factor"), "rows": Stored("constraint_factors")}
    },
    "_engine.kinks.stage": {
        "SmoothingStage": {"best": Stored("best_point"), "anchor": Stored("proximal_weight"), "number": Stored("index")}
    },
    "_engine.problem.compiled": {"Compiled": {"size": "padded_size"}},
    "_engine.problem.differences": {"Numerical": {"inside": "clip_to_bounds"}},
    "_engine.problem.factor": {"Factor": {"refined": "solve_with_refinement"}},
    "_engine.problem.functions": {
        "Function": {"is_approximate": "uses_differences"},
        "Stacked": {"places": "variable_indices"},
    },
    "_engine.problem.objectives": {
        "Squares": {"bend": "geodesic_term", "forces": "loss_derivatives", "triangle": "augmented_r_factor"}
    },
    "_engine.problem.problem": {
        "Constraints": {
            "least": Stored("lower_limits"),
            "most": Stored("upper_limits"),
            "kept": Stored("keep_feasible"),
        },
        "HostProblem": {
            "like": Stored("template"),
            "form": "flattener",
            "holding": "with_fixed_variable",
            "inside": "clip_to_bounds",
            "rounding": "machine_epsilon",
        },
    },
    "_engine.trust_region.compiled": {
        "TrustRegion": {"falls_beyond": "falls_beyond_newton_step"},
        "TrustRegionState": {"is_new": Stored("was_accepted"), "first_gradient": Stored("first_gradient_norm")},
    },
    "_engine.trust_region.spectral": {
        "Model": {
            "vectors": Stored("eigenvectors"),
            "slopes": Stored("gradient_coordinates"),
            "flat": Stored("eigenvalue_error"),
            "noise": Stored("gradient_error"),
        }
    },
    "_engine.trust_region.step": {
        "Box": {
            "free": "is_free",
            "free_part": "projected_gradient",
            "snapped": "snap_to_bounds",
            "within": "best_projected_step",
        }
    },
    "bilevel._random_noise": {
        "_Validated": {
            "rate": Stored("error_rate"),
            "chances": Stored("held_out_probabilities"),
            "likelihood": Stored("log_likelihood"),
        }
    },
    "bilevel._reduced_descent": {
        "ReducedDescent": {"spent": Stored("calls_before_run")},
        "ReducedState": {
            "least": Stored("lowest_value"),
            "move": Stored("trial_step"),
            "root": Stored("preconditioner_factor"),
            "stages_due": Stored("refinements_due"),
        },
    },
    "bilevel.bilevel_penalty": {
        "MomentumState": {"before": Stored("previous_point")},
        "PenaltyState": {"metric": Stored("preconditioner")},
        "_Penalty": {"begin": "_make_common_fields", "penalty": "_compute_sigma", "rate": "_choose_lower_rate"},
    },
    "bilevel.bo_rep": {
        "BoRepState": {
            "steepness": Stored("max_curvature"),
            "steepest": Stored("max_curvature_direction"),
            "metric": Stored("preconditioner"),
        },
        "BoRep": {"measures": "uses_measured_curvature"},
    },
    "bilevel.coupled": {"CoupledBilevel": {"both": Stored("coupling_set")}},
    "bilevel.lv_hba": {
        "LvHba": {"rise": Stored("max_log_growth")},
        "LvHbaState": {"moved": Stored("max_speed")},
    },
    "bilevel.multi_block_bilevel": {
        "BlocksState": {
            "before": Stored("previous_point"),
            "visited": Stored("last_visits"),
            "rate": Stored("lower_rate"),
            "smallest": Stored("min_eigenvalue"),
            "metrics": Stored("preconditioners"),
            "system": Stored("hessians_or_residuals"),
        },
        "MultiBlockBilevel": {
            "matrices": Stored("stores_hessians"),
            "blocks": Stored("blocks_per_step"),
            "drawn": "_count_drawn",
        },
        "_Derivatives": {
            "system": "hessians_or_residuals",
            "slope": "lower_gradient",
            "direct": "x_gradient",
            "upper": "upper_gradient",
        },
    },
    "bilevel.tuning": {"StepSize": {"first": Stored("searched_x")}},
    "blackbox.estimators": {"Differences": {"correct": "correct_gradient"}},
    "blackbox.problem": {"ValuesOnly": {"within": Stored("feasible_set")}},
    "blackbox.search": {"_Evaluations": {"best": Stored("best_point"), "least": Stored("lowest_value")}},
    "blackbox.zeroth_order_cg": {"ZerothOrderCG": {"memory": Stored("has_memory")}},
    "claims.distributed.byzantine_pgd": {"Attacked": {"left": "excess_value"}},
    "claims.distributed.mem_sgd": {"Logistic": {"least": "min_value"}},
    "cli.activity": {
        "IdleTimes": {"leaders": "leader_pids", "idle": "stopped_seconds", "stopped": "_processor_seconds"},
        "ProcessActivity": {"seconds": "processor_seconds"},
    },
    "cli.fit_data": {"FitColumns": {"lines": "line_numbers", "groups": "group_labels", "reading": "read_summary"}},
    "cli.processes": {
        "Processes": {
            "read": "handle_next_message",
            "until": "handle_messages_until",
            "ask": "request_locations",
            "place": "script_location",
            "living": "living_ranks",
            "send": "send_signal",
            "leave": "wait_for_exit",
            "ends": "script_exits",
            "gone": "exited_ranks",
            "answers": "answering_ranks",
            "last_lines": "last_error_lines",
            "output_closed": "is_output_closed",
        },
        "ScriptExit": {"code": "exit_code", "words": "error_message", "lost_another": "has_lost_peer"},
    },
    "cli.target": {
        "CommandProblem": {
            "chosen": "chosen_options",
            "begin": "initial_point_source",
            "measure": "compute_metrics",
            "draw": "draw_point",
            "judge": "review_solution",
            "read": "describe_readings",
            "start": "initial_point",
            "starts": "initial_point_function",
            "point": "read_point",
            "about": "describe_problem",
            "readings": "read_summaries",
        }
    },
    "clustering._few_shot_estimator": {
        "TransductiveFewShot": {
            "_middle": Stored("_data_center"),
            "_spread": Stored("_rms_distance"),
            "_shift": Stored("_bias_correction"),
            "_near": Stored("_neighbor_index"),
            "_width": Stored("_kernel_width"),
        }
    },
    "clustering._propagation": {
        "Propagation": {
            "_near": Stored("_neighbor_index"),
            "_roots": Stored("_root_degrees"),
            "_links": Stored("_normalized_weights"),
            "_parts": Stored("_component_of_point"),
        }
    },
    "clustering.power_k_means": {"PowerKMeansState": {"unchanged": Stored("unchanged_steps")}},
    "clustering.transductive_few_shot": {"_SoFar": {"found": Stored("result")}},
    "compat.scipy.arguments": {
        "Products": {"at": "cached_point", "last": "cached_matrix"},
        "Counted": {"shaped": "convert_answer"},
    },
    "constrained.block_factorization": {"BlockFactorization": {"whole": Stored("factorization")}},
    "constrained.exact_augmented_lagrangian": {
        "System": {
            "right": "right_side",
            "spectrum": "gram_eigenvalues",
            "hardness": "inverse_bound",
            "size": "derivative_bound",
            "independence": "_deprecated.removed_helpers:independence",
        },
        "_ScaledProblem": {"value": "objective_unit", "rows": "constraint_units", "lagrangian_gradient": "evaluate"},
        "ExactAugmentedLagrangian": {"inner": Stored("linear_solver")},
    },
    "constrained.graph_sto_iht": {
        "_Pass": {
            "best": Stored("best_x"),
            "least": Stored("best_misfit"),
            "mark": Stored("misfit_at_last_progress"),
            "since": Stored("pass_of_last_progress"),
        }
    },
    "constrained.linear_fits": {
        "LinearObjective": {
            "exact": "exact_fit_level",
            "far": "divergence_limit",
            "misfit": "value",
            "refitted": "refit_on_support",
            "slopes": "scaled_loss_derivatives",
            "block": "make_block_gradient",
            "columns": "extract_columns",
        },
        "SmoothLoss": {"first": "initial_loss"},
    },
    "constrained.model_function_cg": {
        "ModelFunctionCG": {
            "first": Stored("first_step_size"),
            "searches": Stored("max_trials"),
            "share": Stored("armijo_fraction"),
        },
        "ModelState": {"memory": Stored("warm_start")},
    },
    "constrained.model_minimum": {
        "ModelMinimum": {"copies": Stored("admm_state")},
        "Copies": {"scale": Stored("common_factor"), "hold": Stored("factor_by_entry")},
    },
    "constrained.sets": {"Within": {"average": "average_by_factor", "has": "contains"}},
    "constrained.steiner": {
        "Graph": {"_edges": "_edge_list", "_costs": "_cost_list"},
        "GraphProjection": {"least": Stored("min_nodes"), "most": Stored("max_nodes"), "_last": "_last_multiplier"},
    },
    "core.algorithms.optax_protocols": {"ObjectiveCallbacks": {"calls": "count_calls"}},
    "core.algorithms.optimizer": {
        "Optimizer": {"begin": "init_optax_state", "move": "apply_update", "extra": "extra_arguments"},
        "OptimizerState": {"iterate": Stored("lookahead_weights")},
    },
    "core.algorithms.sequence": {
        "SequenceState": {"memory": Stored("rule_states")},
        "Sequence": {"until": Stored("stage_rules")},
    },
    "core.checkpoints.checkpoint": {"CheckpointManager": {"about": "run_header"}},
    "core.checkpoints.resume": {"VerifiedCheckpoint": {"begin": "restore_loop_state"}},
    "core.compilation._bounded_jit": {"BoundedCacheJit": {"for_arguments": "jitted_for_arguments"}},
    "core.models.model": {"Layer": {"place": "flat_slice"}},
    "core.models.pytree_model": {"PytreeModel": {"call": "uncompiled_loss", "with_function": "with_loss"}},
    "core.models.torch_model": {
        "TorchModel": {
            "gathered": "join_into_vector",
            "pieces": "split_into_tensors",
            "named": "split_by_name",
            "at": "using_parameters",
            "value": "loss_tensor",
            "slope": "flat_gradient_of",
            "function": "loss_function",
            "rounding": "machine_epsilon",
            "is_exact": "has_exact_hvp",
        }
    },
    "core.models.torch_problem": {"TorchProblem": {"flat": "flatten_point"}},
    "core.objectives.batch_reader": {"BatchReader": {"first": "first_batch", "take": "next_batch"}},
    "core.objectives.constrained": {"Constrained": {"least": Stored("lower_limits"), "most": Stored("upper_limits")}},
    "core.objectives.fit_data": {
        "FitData": {"kept": "observed_indices", "omitted": "num_omitted", "integers": "is_integer_input"}
    },
    "core.objectives.host_functions": {
        "Flattener": {"name": "coordinate_name", "complex": "is_complex"},
        "HostFunctions": {"ask": "call_by_name"},
        "HostObjective": {"errors": "estimate_errors", "form": "flattener"},
    },
    "core.objectives.model_state": {"Rebuild": {"rest": Stored("static_part")}},
    "core.objectives.prepared": {
        "PreparedProblem": {"declared": "user_problem", "at": "with_point", "retraced": "retrace_at"}
    },
    "core.objectives.problem": {"DerivativeErrors": {"product": "hvp"}},
    "core.objectives.residuals": {
        "Residuals": {
            "kept": Stored("observed_indices"),
            "omitted": Stored("num_omitted"),
            "integers": Stored("is_integer_input"),
        }
    },
    "core.results.history": {"History": {"restored": "from_table", "table": "numbers_and_rows"}},
    "core.results.status": {"Status": {"tests": Stored("rule_descriptions")}},
    "core.running.chunk": {
        "Monitor": {"memory": Stored("rule_states"), "measures": Stored("metrics")},
        "Carry": {
            "rows": Stored("record_table"),
            "watch": "monitor",
            "extra": "loop_calls",
            "laps": Stored("overflows"),
        },
        "Plan": {
            "estimates": "uses_subsample",
            "random": "needs_key",
            "best": "best_metric_column",
            "keep_last": "keep_last_finite",
            "each": "record_each_step",
        },
        "RunOutcome": {"measures": "metrics", "test": "rule_index", "laps": "overflows"},
    },
    "core.running.execution": {
        "RunExecutor": {
            "traced": "run_inside_jit",
            "hosted": "run_in_chunks",
            "split": "leaves_and_static",
            "untraced": "plain_objective",
            "parts": "loop_arguments",
            "names": "rule_names",
        }
    },
    "core.running.hosts": {
        "ProcessTeam": {"agree": "max_over_processes", "many": "is_multiprocess", "speaks": "is_primary"}
    },
    "core.running.pacing": {
        "ChunkPace": {"seconds": "seconds_per_step", "steps": "chunk_steps", "start": "plan_first_chunk"}
    },
    "core.running.setup": {
        "RunSetup": {"names": "rule_descriptions", "parts": "loop_arguments", "numbers": "settings"}
    },
    "core.running.stopping": {"RunObservation": {"own": "solver_calls"}, "StoppingRule": {"leaves": "alternatives"}},
    "core.tracing.layer_inputs": {"Layer": {"weights": Stored("weights_index"), "bias": Stored("bias_index")}},
    "core.tracing.pieces": {
        "Piece": {"places": "kink_indices"},
        "Pieces": {"names": "operation_names", "found": "collected_gaps", "unknown": "unlocated_kinks"},
    },
    "core.tracing.program": {
        "JaxprKeyBuilder": {
            "array": "array_key",
            "parameter": "parameter_key",
            "unknown": "opaque_key",
            "parameters": "equation_parameters_key",
            "jaxpr": "jaxpr_key",
        },
        "Program": {
            "results": "output_types",
            "kinks": "nonsmooth_operations",
            "squares": "find_square_terms",
            "squared": "evaluate_square_bases",
        },
        "StaticPart": {"rest": "static_leaves", "tree": "treedef"},
    },
    "core.tracing.smoothness": {
        "KinkMap": {"has_switch": "has_real_comparison", "names": "kink_names"},
        "KinkSite": {"kink": "kink_name", "is_switch": "compares_reals", "inner": "inner_kink_maps"},
    },
    "core.tracing.sums_of_squares": {"Term": {"place": "variable_index"}},
    "data.dates": {"DateColumn": {"doubtful": "ambiguous_row"}},
    "data.examples": {"LabeledExamples": {"owners": "clients", "reading": "read_summary", "lines": "line_numbers"}},
    "data.grid": {
        "CellGrid": {"above": "nonblank_lines_above", "durations": "duration_columns", "lines": "line_numbers"}
    },
    "data.layout": {
        "TableLayout": {
            "numeric": "numeric_columns",
            "first": "first_data_line",
            "support": "fit_score",
            "text": "mean_text_length",
        }
    },
    "data.matrices": {"LabeledMatrix": {"reading": "read_summary"}},
    "data.numbers": {"NumberColumn": {"bad": "is_faulty"}},
    "data.options": {"TableOptions": {"of": "from_mapping", "given": "explicit_options"}},
    "data.reading": {"ReadSummary": {"noting": "with_notes", "without": "with_dropped_lines", "about": "as_json_dict"}},
    "data.series": {"TimeSeries": {"time": "time_column", "following": "next_times", "reading": "read_summary"}},
    "data.table": {
        "Table": {
            "rename": "rename_columns",
            "copies": "duplicate_column_names",
            "find": "resolve_column_name",
            "position": "column_position",
            "index": "index_column",
            "counts_rows": "is_row_counter",
            "kind": "column_kind",
            "is_labels": "can_label_rows",
            "numbers": "read_numbers",
            "dates": "read_dates",
            "texts": "read_texts",
            "check_clock": "check_times_unambiguous",
            "twice": "duplicate_names",
            "lines": "line_numbers",
        },
        "ColumnSelection": {"reading": "read_summary"},
    },
    "descent._inverse_fisher": {"InverseFisher": {"least": Stored("min_diagonal")}},
    "descent.adadagrad": {
        "AdAdaGrad": {"update": Stored("optimizer"), "replace": Stored("draws_with_replacement")},
        "AdAdaGradState": {
            "inner": Stored("optimizer_state"),
        },
    },
    "descent.batch_size": {
        "Moments": {"squares": Stored("squared_deviations")},
    },
    "descent.m_fac": {"MFacState": {"alive": Stored("mask"), "lam": Stored("default_damping")}},
    "descent.micro_batches": {
        "Batch": {
            "passes": "num_micro_batches",
            "nothing": "empty_moments",
            "add_mean": "accumulate_mean",
            "add_examples": "accumulate_moments",
            "slopes": "directional_moments",
        }
    },
    "descent.perturbed_gradient_descent": {"PerturbedState": {"before": Stored("x_before")}},
    "descent.rapdual": {
        "RaDual": {
            "merged": Stored("updates_all_blocks"),
            "count": "count_blocks",
            "steps": "count_inner_steps",
            "measure": "estimate_curvature_moduli",
            "begin": "evaluate_first_center",
            "numbers": "coefficients",
            "look": "evaluate",
        }
    },
    "descent.rapgrad": {
        "Center": {"memory": Stored("inner_start")},
        "RaGrad": {
            "steps": "count_inner_steps",
            "measure": "estimate_curvature_moduli",
            "begin": "evaluate_first_center",
            "look": "evaluate",
        },
    },
    "descent.rapgrad_rapdual": {
        "ProximalState": {
            "memory": Stored("inner_start"),
            "component_calls": "_deprecated.removed_helpers:component_calls",
        },
        "ProximalPoint": {"inner": Stored("inner_solver")},
    },
    "descent.target_surrogate": {
        "Surrogate": {"seen": Stored("evaluation")},
        "TargetState": {"seen": Stored("evaluation"), "target_gradients": "calls.target_gradient"},
        "TargetSurrogate": {"eta": "step_size"},
    },
    "diagnosis._watch.watch": {
        "Watch": {
            "_given": "_models",
            "_signs": "_signs_by_name",
            "_loop": "_loop_watcher",
            "_failure": "_check_failure_text",
        }
    },
    "diagnosis.examination": {
        "Examination": {
            "steps": "trial_steps",
            "rest": "training_batches",
            "held": "held_out_batches",
            "found": "diagnosis",
        }
    },
    "diagnosis.measurements": {
        "GradientStatistics": {"mean": "mean_gradient", "reacts": "data_dependent_mask", "losses": "batch_losses"},
        "NonFiniteBatchError": {"batch": "batch_index"},
    },
    "diagnosis.monitor": {
        "Monitor": {
            "_accumulation": "_batches_per_step",
            "_began": "_start_time",
            "_spent": "_measuring_seconds",
            "_last": "_last_measurement_seconds",
            "_steps": "_step_count",
            "_before": "_previous_batch",
            "_scatter": "_noise_samples",
            "_sizes": "_peak_eigenvalue_magnitudes",
            "_failures": "_parts_warned_about",
            "_directions": "_eigenvector_estimates",
            "_shifts": "_spectral_shifts",
        }
    },
    "diagnosis.optimizer_response": {"Response": {"alternating": "momentum_factor", "total": "coefficient_sum"}},
    "diagnosis.steps": {
        "OptaxAdapter": {
            "left_out": "unoptimized_names",
            "follow": "take_step",
            "begun": "start_new_run",
            "response": "compute_response",
            "start": "current_run",
        },
        "OptimizerAdapter": {
            "start": "current_run",
            "left_out": "unoptimized_names",
            "follow": "take_step",
            "begun": "start_new_run",
            "response": "compute_response",
        },
    },
    "diagnosis.torch_steps": {
        "TorchOptimizerAdapter": {
            "begun": "start_new_run",
            "extended": "with_extra_parameters",
            "squared_gradient": "estimate_squared_gradient_norm",
            "follow": "take_step",
            "response": "compute_response",
            "given": "user_optimizer",
            "left_out": "unoptimized_names",
            "is_restarted": "is_schedule_restarted",
            "start": "current_run",
        }
    },
    "diagnosis.training": {
        "MeasurementBudget": {
            "steps": "trial_steps",
            "batches": "max_batches",
            "curvature": "num_curvature_batches",
            "probes": "num_trace_probes",
            "directions": "computes_eigenvectors",
        },
        "Training": {
            "accumulation": "batches_per_step",
            "given_loss": "user_loss",
            "given_model": "user_model",
            "stopped": "stop_gradient_names",
            "loader_size": "loader_batch_size",
            "effort": "budget",
            "is_restarted": "is_schedule_restarted",
            "has_ended": "has_schedule_ended",
            "tick": "before_each_pass",
            "follow": "take_step",
            "own": "to_device",
            "begun": "start_run",
            "vector": "flatten",
            "host": "to_numpy",
            "random": "draw_random_vector",
            "moved": "add_to_parameters",
            "product": "hessian_product",
            "kinks": "count_kinks",
            "response": "compute_response",
            "run": "current_run",
        },
    },
    "distributed._lasso.node_problems": {
        "NodeSolution": {"gradients": "gradient_count"},
        "LinearLoss": {"parts": "split_batch"},
        "NodeSolver": {"first_memory": "initial_memory", "own": "local_data", "like": "template"},
    },
    "distributed._lasso.problem": {"Admm": {"force": Stored("max_dual_residual")}},
    "distributed.attacks": {"Place": {"first": "first_index"}},
    "distributed.byzantine_pgd": {
        "EscapeState": {"age": Stored("steps_in_attempt")},
        "ByzantinePGD": {"attempts": Stored("max_attempts")},
    },
    "distributed.cluster.processes": {"LaunchSettings": {"environment": "to_environment", "found": "from_environment"}},
    "distributed.cluster.workers": {
        "Workers": {
            "devices": "num_devices",
            "local": "workers_per_device",
            "ids": "local_worker_ids",
            "put": "put_on_devices",
            "spread": "run_on_devices",
            "are_side_by_side": "can_vectorize",
            "each": "map_workers",
            "update": "map_with_memory",
            "gathered": "map_and_gather",
        }
    },
    "distributed.co2": {
        "CO2": {"constant": Stored("constant_penalty")},
        "_CodecState": {"inner": Stored("optimizer_states")},
        "CO2State": {"inner": Stored("optimizer_states")},
    },
    "distributed.codecs": {"Codec": {"sent": Stored("sent_fraction")}},
    "distributed.dadao": {"DadaoState": {"others": Stored("auxiliary_vectors")}},
    "distributed.decentralized_noise": {"DecentralizedNoise": {"noise": "draw_noise"}},
    "distributed.diff2": {
        "Plan": {
            "of_restarts": Stored("restart_noise"),
            "of_differences": Stored("difference_noise"),
            "of_local_steps": Stored("local_step_noise"),
            "restart": Stored("restart_period"),
        }
    },
    "distributed.network_lasso": {
        "NetworkLasso": {
            "warm": Stored("warm_start"),
            "doubts": Stored("scaling_warnings"),
            "preconditions": Stored("may_standardize_unasked"),
            "edges": "edge_endpoints_and_strengths",
            "lengths": "edge_distances",
            "moves": "compute_edge_moves",
            "shrunk": "shrink_distances",
            "clustered": "cluster_models",
            "failure": "explain_failure",
            "restored": "to_original_units",
        }
    },
    "distributed.protocol.client": {"Client": {"own": "data", "everything": "full_batch"}},
    "distributed.protocol.federation": {
        "UpdateLog": {"carried": "replay_state"},
        "FederationState": {"missed": Stored("missed_requests")},
        "AggregatedReplies": {"values": "losses", "share": "total_weight"},
        "Federation": {
            "server_memory": "init_server_memory",
            "client_memory": "init_client_memory",
            "replay": "replay_update",
            "deployed": "for_deployment",
            "personal": "personal_model",
            "first_memory": "init_memory_of_client",
            "play": "run_phase",
        },
        "Network": {
            "sample": "sample_clients",
            "mark": "make_client_mask",
            "divide": "divide_by_weight",
            "count": "num_clients",
            "requests": "num_requests",
        },
        "Request": {"may_repeat": "can_repeat_client", "sent": "compress_message"},
    },
    "distributed.protocol.method": {
        "Method": {"measured": Stored("tunable"), "inherited": "inherited_variables", "prepared": "prepare_run"},
    },
    "distributed.serverless.replicas": {"Arrivals": {"there": "reaches_server", "back": "reaches_worker"}},
    "distributed.unreliable_network": {"UnreliableState": {"inner": Stored("optimizer_states")}},
    "federated._deployment.agreement": {
        "Agreement": {
            "released": "for_legacy_run",
            "terms": "settings_fingerprint",
            "key_of": "key_for_step",
            "is_released": "is_legacy_run",
            "user": "user_model",
        },
        "NodeMessage": {"words": "header", "of": "pack", "read": "unpack"},
        "Party": {
            "begin": "initial_state",
            "restore": "restore_state",
            "expect": "describe_exchange",
            "shapes": "state_template",
            "log": "update_log_template",
        },
    },
    "federated._deployment.roster": {
        "Roster": {"reordered": "reordered_nodes", "seats": "client_identities", "table": "data_description"}
    },
    "federated._deployment.server": {
        "Server": {
            "write": "send_to_clients",
            "leave_out": "log_excluded_client",
            "read": "unpack_client_arrays",
            "agreed": "agreement",
            "post": "deliver_messages",
            "say": "log_line",
            "connected": "list_connected_nodes",
            "facts": "node_info",
            "run": "run_id",
            "taken": "accepted_reply_counts",
            "before": "initial_losses",
            "saved": "committed_reply_counts",
            "doubts": "caveats",
            "was_spoiled": "has_nonfinite_reply",
            "versions": "client_versions",
        }
    },
    "federated._ferret.projection": {
        "Projection": {
            "split": "split_into_blocks",
            "norms": "block_norms",
            "allot": "allocate_directions",
            "add": "add_decoded",
        }
    },
    "federated._ferret.released": {
        "Ferret": {
            "probe": "measure_slope_and_curvature",
            "longest_step": "max_server_step_size",
            "blocks": "flatten_to_blocks",
            "sizes": "block_sizes",
        }
    },
    "federated._fzoos.surrogate": {
        "Process": {"uncertainty": "gradient_uncertainty"},
        "Queries": {"made": Stored("total"), "is_known": "has_finite_value"},
    },
    "federated._modules.jax_callback": {"TorchLoss": {"start": "initial_weights", "module": "export_module"}},
    "federated._modules.rounds": {
        "Carry": {
            "measure": Stored("metric"),
            "met": Stored("met_rule_index"),
            "memories": Stored("rule_states"),
            "positions": Stored("loader_positions"),
        }
    },
    "federated._training.streams": {
        "Loaders": {
            "rows": "max_batch_size",
            "weights": "resolve_weights",
            "held_out": "read_held_out",
            "stream": "make_stream_problem",
        }
    },
    "federated._training.variables": {
        "Variables": {
            "standard": Stored("standardization"),
            "whitened": Stored("whitening"),
            "are_changed": "changes_variables",
        }
    },
    "federated.clients": {"Clients": {"longest": Stored("max_client_size"), "shares": Stored("normalized_weights")}},
    "federated.conditioning": {"Sample": {"shares": "client_weights", "pooled": "pooled_batch"}},
    "federated.fed_curricula": {
        "FedCurricula": {
            "judges": Stored("scoring_models"),
            "exposed": "count_admitted",
            "until": Stored("pacing_fraction"),
        }
    },
    "federated.fed_loge": {"Heads": {"trained": Stored("common")}},
    "federated.ferret": {
        "Server": {"known": Stored("client_versions")},
        "Ferret": {
            "projection": "make_projection",
            "catch_up": "sync_client_versions",
            "probe": "measure_slope_and_curvature",
            "longest_step": "federated._ferret.released:Ferret.max_server_step_size",
            "blocks": "federated._ferret.released:Ferret.flatten_to_blocks",
            "sizes": "federated._ferret.released:Ferret.block_sizes",
        },
    },
    "federated.fot": {"FOT": {"known": Stored("earlier_subspaces")}},
    "federated.fzoos": {
        "Memory": {"last": Stored("last_model")},
        "FZooS": {
            "explore": "query_uncertain_points",
            "process": "fit_local_process",
            "shared": "shared_features",
            "around": "draw_points_around",
            "inside": "clip_to_box",
            "active": Stored("extra_queries_per_step"),
        },
    },
    "federated.local": {
        "ClientContext": {"told": "server_extras"},
        "FedAvg": {
            "tell": "make_server_extras",
            "combine": "combine_replies",
            "moved": "apply_server_step",
            "train": "train_locally",
            "steps": "count_local_steps",
            "most_steps": "max_local_steps",
            "calls": "calls_per_step",
            "start": "local_start",
            "direction": "local_direction",
            "report": "make_client_message",
        },
    },
    "fitting._data_set_groups": {
        "Grouped": {"whole": Stored("all_data"), "some": "take_as_rows"},
        "Stack": {"whole": Stored("all_data"), "some": "take_as_rows"},
    },
    "fitting._fitted_curve": {
        "Curve": {
            "places": Stored("parameter_indices"),
            "at": "evaluate_at",
            "fitted": "fitted_values",
            "judgment": "judge_residuals",
            "has_no_counts": "predicts_zero_counts",
            "squares": "sum_of_squares",
            "residuals": Stored("problem"),
        }
    },
    "fitting._task": {"Task": {"member": "for_data_set"}},
    "fitting.data_sets": {"DataSet": {"residuals": "build_residual_problem", "rows": "select_rows"}},
    "fitting.formula": {
        "Formula": {"substituted": "substitute", "linear": "find_linear_names", "units": "derive_units"}
    },
    "fitting.model": {"Model": {"vector": "to_parameter_vector"}},
    "fitting.result": {"Fit": {"_sure": Stored("_uncertainty_in_solver_units")}},
    "fitting.vectorized": {
        "BatchFitter": {"run": "map_over_data_sets", "normal": "normal_equations"},
        "BatchResults": {"values": "parameters", "inverse": "inverse_curvature"},
    },
    "inference._smoothing": {
        "Smoothing": {"a": Stored("ar_polynomial"), "m": Stored("ma_polynomial"), "memory": Stored("forgetting_factor")}
    },
    "inference.calendar_terms": {"Terms": {"size": "num_coefficients", "at": "regressors_at"}},
    "inference.choices": {
        "Choice": {"options": Stored("num_alternatives"), "control": Stored("control_variate")},
        "ProgramRun": {
            "picks": "overrides",
            "repeats": "repetitions",
            "is_held": "stops_gradients",
            "is_whole": "uses_all_rows",
            "is_first": "finds_parameters",
            "terms": "collect_terms",
            "total": "sum_terms",
            "setting": "override_fields",
            "repeat": "repeat_for_particles",
            "averages": "repetitions_by_draw",
            "drawn": "drawn_sites",
            "scales": "minibatch_scales",
            "weighed": "weighted_plates",
            "costs": "added_costs",
        },
        "Term": {"axis": "find_plate_axis", "by_row": "sum_by_plate_row"},
    },
    "inference.critic": {
        "Contrast": {"guard": Stored("validation_rows")},
        "TurnsState": {"kept": Stored("best_players"), "least": Stored("min_validation_loss")},
        "Game": {"review": "compute_validation_loss"},
        "Units": {"of": "from_rows", "balanced": "from_rows_with_shared_scale"},
    },
    "inference.density_ratio": {
        "NetworkFactory": {"dense": "make_dense_network", "critic": "make_critic", "hidden": "num_hidden_layers"}
    },
    "inference.episodes": {
        "_EMState": {"following": Stored("next_prior")},
        "Episodes": {
            "is_full": Stored("has_full_hessians"),
            "of_all": "map_over_tasks",
            "local": Stored("fit_quadratic"),
        },
        "Evidence": {"look": "take_em_step"},
    },
    "inference.estimators": {"ConfidenceRegressor": {"_seen": Stored("_training_rows")}},
    "inference.local_posterior": {
        "Langevin": {"most_curvature": Stored("max_curvature")},
        "Gaussian": {"divergence": "kl_divergence"},
        "Quadratic": {"missed": "remaining_gain", "mean_under": "expectation_under"},
    },
    "inference.niw_meta": {
        "_Adaptation": {"exactly": "laplace_posterior"},
        "_Belief": {"_shaped": Stored("_unflatten")},
        "LearntPrior": {"_is_full": Stored("_has_full_covariance"), "_doubts": Stored("_column_warnings")},
    },
    "inference.objectives": {"Marginal": {"hidden": Stored("hidden_names")}},
    "inference.predictive": {"Predictive": {"_exact": Stored("_closed_form")}},
    "inference.programmable_vi": {"VariationalFit": {"_gain": Stored("_compute_newton_gain")}},
    "inference.refinement": {
        "_Progress": {
            "failures": Stored("small_gains_in_a_row"),
            "drawn": Stored("seeds_used"),
            "estimates": Stored("minibatch_calls"),
        },
        "NewtonRefinement": {
            "tolerance": "gain_tolerance",
            "propose": "propose_newton_point",
            "finish": "take_newton_steps",
            "calls": "oracle_calls",
            "steps": "num_steps",
        },
    },
    "inference.regression": {
        "Regression": {
            "freedom": Stored("degrees_of_freedom"),
            "design": "build_design_matrix",
            "student": "compute_predictive_t_parameters",
            "beyond": "find_rows_outside_span",
            "draw": "draw_parameters",
            "root": Stored("inverse_gram_factor"),
        }
    },
    "inference.restricted_critics": {"Neurons": {"expected": "expectation_under_normal"}},
    "landscape.activations": {
        "Activations": {"examples": "num_examples", "units": "num_units", "take": "select_examples"}
    },
    "landscape.attention_inputs": {
        "AttentionSamples": {"allowed": "attention_mask", "shape": "query_shape"},
        "ScoreMatrix": {"constant": "has_bias_column"},
    },
    "landscape.least_norm": {
        "BilinearConstraints": {
            "least": "lower_bounds",
            "exact": "is_equality",
            "combine": "apply_adjoint",
            "scores": "evaluate_left_sides",
        }
    },
    "landscape.linearized": {
        "Linearization": {
            "predicted": "predictions",
            "left": "left_singular_vectors",
            "singular": "singular_values",
            "shape": "output_shape",
        }
    },
    "landscape.polish": {
        "PolishState": {
            "gaps": Stored("preactivations"),
            "sides": Stored("is_on_positive_side"),
            "held": Stored("is_active"),
            "twins": Stored("representatives"),
            "near": Stored("resting_tolerances"),
        },
        "_LineMinimum": {"share": "step_fraction", "kink": "kink_index"},
        "_NormalSpace": {
            "triangle": "triangular_factor",
            "depends": "is_dependent",
            "of": "factorize",
            "along": "project_on_tangents",
            "change": "solve_min_norm_step",
            "multipliers": "solve_multipliers",
        },
    },
    "networks._pruning.steps": {"State": {"kept": Stored("kept_units")}},
    "networks.convex.admm": {"Split": {"taken": Stored("steps"), "weights": Stored("penalty_parameters")}},
    "networks.convex.pattern_program": {
        "Units": {"split": Stored("admm_state")},
        "Program": {"freedom": Stored("inverse_offset_penalty")},
    },
    "networks.convex.two_layers": {
        "TwoLayerNetwork": {
            "outputs": "output_weights",
            "offset": "output_bias",
            "biased": "has_biases",
            "columns": "make_design_matrix",
            "of_rows": "absorb_standardization",
            "layers": "to_dense_network",
            "units": Stored("hidden_weights"),
        }
    },
    "networks.equations.deep_conjugate_direction": {
        "ConjugateState": {"sizes": Stored("curvatures"), "first": Stored("initial_residual_norm")}
    },
    "networks.equations.elliptic_equation": {
        "EllipticEquation": {
            "values": "evaluate_at_nodes",
            "project": "project_onto_modes",
            "integral": "integrate",
            "excess": "compute_reaction_minus_source",
            "derivative": "compute_energy_gradient",
            "slopes": "bound_reaction_derivative",
            "error": "bound_l2_error",
            "weights": "quadrature_weights",
            "sines": "sines_at_nodes",
            "laplacian": "laplacian_eigenvalues",
            "source": "source_at_nodes",
        }
    },
    "networks.global_magnitude_pruning": {"_Gradual": {"taken": Stored("steps")}},
    "networks.robustness.conv_singular_values": {"_Steps": {"taken": Stored("steps")}},
    "networks.segmentation.freenet": {
        "FreeNetTraining": {"update": Stored("optimizer")},
        "TrainingState": {"inner": Stored("optimizer_state"), "taken": Stored("passes")},
        "FreeNetSetup": {"names": "class_names", "of": "from_arguments", "land_cover": "make_land_cover"},
    },
    "online._step_mixture": {"Mixture": {"gap": Stored("mixability_gap")}},
    "online.exp_concave_omd": {"ExpConcaveState": {"values": Stored("eigenvalues"), "vectors": Stored("eigenvectors")}},
    "online.moving_target_omd": {
        "MovingTargetState": {"last": Stored("previous_points"), "left": Stored("rounds_left")}
    },
    "parts._lbfgs": {"Memory": {"add": "add_pair", "times": "apply_inverse_hessian"}},
    "parts.column_causes": {"Causes": {"lasting": "not_cured_by_rescaling", "of_units": "cured_by_rescaling"}},
    "parts.kinks": {
        "Kinks": {"on": "operations_at_kink", "unknown": "unsupported_operations", "places": "gap_indices"}
    },
    "parts.layers": {"Cut": {"before": "preactivations"}},
    "parts.line_search": {"Searched": {"asked": "num_evaluations"}},
    "parts.mirror": {"Mirror": {"closed": "closed_form_terms", "dual": "has_dual_point"}},
    "parts.prox": {"Box": {"low": "lower", "high": "upper"}},
    "parts.tuning._step_trial": {"StepTuning": {"place": Stored("select_leaf")}},
    "parts.tuning.tuned": {"TunedState": {"own": Stored("method_state")}},
    "policy.bayesian_network_actor_critic": {
        "TeamPPO": {
            "entropy": Stored("entropy_weight"),
            "anneal": Stored("annealing_steps"),
            "sparsity": Stored("sparsity_weight"),
            "updates": Stored("minibatch_count"),
        },
        "TeamState": {"inner": Stored("optimizer_state"), "units": Stored("return_statistics")},
    },
    "policy.normalized_policy_gradient": {
        "PolicyGradientState": {
            "tracked": Stored("optimizer_state"),
            "moments": Stored("normal_equations"),
            "rate": Stored("measured_step_size"),
            "frame": Stored("observation_statistics"),
        },
        "Query": {"between": "hessian_point", "vector": "last_step"},
        "TrackedState": {"move": Stored("last_step")},
    },
    "policy.rollout": {
        "EpisodeProblem": {"level": Stored("reward_offset")},
        "EpisodeSolver": {"begun": "make_initial_state_fields", "moved": "make_next_state_fields"},
    },
    "policy.team": {"TeamPolicy": {"own": Stored("observation_network"), "message": Stored("message_network")}},
    "problems.instance": {"FanChart": {"time": "time_label", "record": "observed"}},
    "problems.shares": {
        "Unmixing": {"beyond": Stored("loss_outside_span")},
        "_Blocks": {"first": Stored("next_signal")},
    },
    "recovery._sweeps": {"_StageState": {"test": Stored("met_rule_index"), "memories": Stored("rule_states")}},
    "recovery.convotron": {
        "ConvotronState": {"pull": Stored("direction")},
        "OneFilter": {
            "places": Stored("patch_indices"),
            "largest": Stored("largest_eigenvalue"),
            "root": Stored("inverse_root"),
        },
    },
    "recovery.deconvolution.bilinear": {
        "Convolutions": {
            "window": Stored("grid_margins"),
            "taps": Stored("filter_shape"),
            "signal": Stored("signal_shape"),
        }
    },
    "recovery.learned.gram": {
        "Gram": {
            "values": Stored("eigenvalues"),
            "vectors": Stored("eigenvectors"),
            "gains": Stored("spectrum"),
            "on_tiles": "transfer_to_tiles",
            "pull": "back_project",
            "product": "multiply_by_operator",
        }
    },
    "recovery.learned.plug_and_play": {
        "PlugAndPlayState": {
            "moved": Stored("step_length"),
            "limit": Stored("divergence_limit"),
            "largest": Stored("largest_curvature"),
        }
    },
    "recovery.learned.wiener": {"Wiener": {"stacked": "stack_measurements", "measured": Stored("example_measurement")}},
    "recovery.low_rank._factor_model": {"_Fitting": {"revived_at": Stored("error_at_revival")}},
    "recovery.low_rank._imputer": {"LowRankImputer": {"_trust": "_shrinkage_factor"}},
    "recovery.low_rank._rating_predictor": {"RatingPredictor": {"_trust": "_shrinkage_factor"}},
    "recovery.low_rank.alternating_least_squares": {"AlternatingLeastSquares": {"products": Stored("max_cg_steps")}},
    "recovery.low_rank.robust_pca": {"Trimmed": {"seen": Stored("observed_fraction")}},
    "recovery.low_rank.singular_value_projection": {
        "SingularValueProjectionState": {"following": Stored("next_x"), "block": Stored("right_vectors")},
        "SingularValueProjection": {"sweeps": Stored("subspace_iterations")},
    },
    "recovery.low_rank.subgm_robust_recovery": {
        "SubGMState": {"length": Stored("base_rate"), "size": Stored("signal_size")}
    },
    "recovery.operators.dense": {"Dense": {"signal": Stored("signal_shape")}},
    "recovery.operators.entries": {
        "_Pieces": {"others": Stored("columns"), "owners": Stored("rows")},
        "Entries": {"matrix": Stored("matrix_shape")},
    },
    "recovery.operators.from_functions": {
        "FromFunctions": {
            "signal": Stored("input_shape"),
            "measured": Stored("output_shape"),
            "kind": Stored("output_dtype"),
        }
    },
    "recovery.phase.phase_retrieval": {
        "Alternating": {"most": Stored("max_iterations")},
        "Method": {"enough": "min_measurements", "condition": "requirement_text", "own_step": "default_step_size"},
    },
    "recovery.problem": {"Recovery": {"rho": Stored("inverse_row_norms"), "unit": Stored("curvature_scale")}},
    "recovery.synchronization._laplacian": {"Estimate": {"dual": Stored("eigenvalue_bound")}},
    "recovery.synchronization.pair_scores": {
        "PairScores": {"at": "multiply_at_frequency", "back": "inverse_transform", "labels": Stored("num_labels")}
    },
    "recovery.synchronization.pairs": {
        "Pairs": {"like": "vector_template", "count": "num_pairs", "total": "max_value"}
    },
    "recovery.trivial": {"BesideMean": {"share": "misfit_ratio"}},
    "report.fit": {
        "FitPlot": {"labels": "axis_labels", "line": "curve_x", "curve": "curve_y", "band": "band_half_width"}
    },
    "solvers.nearby": {"NearbySearch": {"is_least": "finds_no_lower_point", "is_flat": "has_flat_direction"}},
    "structure._order_search": {
        "_Swapping": {"searches": Stored("large_searches_left")},
        "_Placing": {"draw": Stored("generator"), "waiting": Stored("unvisited")},
    },
    "structure.order": {"Move": {"places": "old_positions"}},
    "structure.scores": {"LogisticScore": {"bits": "binary_data"}},
    "transport.cost": {
        "Matrix": {"turned": Stored("is_transposed")},
        "PointCosts": {"turned": Stored("is_transposed")},
        "Distances": {"moved_to": "with_sources"},
    },
    "transport.groups": {"Refining": {"here": Stored("iterate")}},
    "transport.map_fitting": {
        "MapFitting": {
            "unit": Stored("typical_cost"),
            "function": Stored("cost_function"),
            "fit": Stored("distance_name"),
        }
    },
    "transport.monge_map": {
        "Frame": {
            "source": Stored("source_mean"),
            "target": Stored("target_mean"),
            "spreads": Stored("deviations"),
            "moved": "apply_map",
        }
    },
    "transport.newton": {
        "Kept": {"growing": Stored("is_growing")},
        "Iterate": {
            "columns": Stored("column_sums"),
            "more": Stored("density_growth"),
            "error": "marginal_error",
            "value": "dual_value",
            "measures": "error_and_value",
            "products": Stored("cg_steps"),
        },
    },
    "transport.quasi_newton": {"Run": {"mark": Stored("value_at_window_start")}},
    "transport.sinkhorn_newton_sparse": {"Run": {"level": Stored("eta"), "here": Stored("iterate")}},
    "transport.sparse_dual": {
        "Dual": {
            "lines": Stored("costs"),
            "masses": Stored("row_masses"),
            "sums": Stored("column_masses"),
            "steps": Stored("max_steps"),
            "span": Stored("cost_unit"),
            "dual": Stored("is_full_dual"),
            "start": "initial_state",
            "until": "run_until",
            "end": "extract_solution",
        }
    },
    "transport.sparse_refit": {"SparseSupport": {"places": "indices", "prices": "costs", "error": "marginal_error"}},
}
